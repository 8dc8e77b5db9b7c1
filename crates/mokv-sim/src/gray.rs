//! Gray faults: lasting partial failures of a machine or a link, such as a slow disk or a one-way cut.

use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::Cluster;
pub use crate::plan::Gray;

/// Sync latency of a slow disk.
const SLOW_SYNC: Duration = Duration::from_millis(500);

impl Gray {
    /// Returns the hosts that must keep serving while the fault lasts.
    pub fn healthy(self, cluster: &Cluster, victim: usize) -> Vec<usize> {
        let is_healthy = |host: &usize| *host != victim && (self != Self::LinkCut || *host != next(cluster, victim));
        (0..cluster.len()).filter(is_healthy).collect()
    }

    /// Injects the fault, and never returns. To end the fault, drop the future and call [`heal`].
    pub async fn last(self, cluster: &Cluster, victim: usize) -> ! {
        cluster.trace().note(format_args!("gray fault: {self:?} {victim}"));
        let net = cluster.net();
        let others = (0..cluster.len()).filter(|host| *host != victim);
        let links = others.clone().flat_map(|other| [(victim, other), (other, victim)]);
        match self {
            Self::Paused => cluster.pause(victim),
            Self::Vanished => cluster.cut_power(victim),
            Self::Deaf => others.for_each(|other| net.cut(other, victim)),
            Self::Mute => others.for_each(|other| net.cut(victim, other)),
            Self::CannotDial => {
                for other in others {
                    net.block_dialling(victim, other);
                    sleep(Duration::from_millis(100)).await;
                }
            }
            Self::CannotBeDialled => others.for_each(|other| net.block_dialling(other, victim)),
            Self::LargePacketsLost => links.for_each(|(from, to)| net.lose_large_packets(from, to)),
            Self::LargePacketsLostInbound => others.for_each(|other| net.lose_large_packets(other, victim)),
            Self::Lossy => links.for_each(|(from, to)| net.lose(from, to, 0.2)),
            Self::LinkCut => {
                net.cut(victim, next(cluster, victim));
                net.cut(next(cluster, victim), victim);
            }
            Self::Flapping => loop {
                cluster.isolate(victim);
                sleep(Duration::from_secs(1)).await;
                net.heal();
                sleep(Duration::from_secs(1)).await;
            },
            Self::Starved => loop {
                cluster.pause(victim);
                sleep(Duration::from_millis(900)).await;
                cluster.resume(victim);
                sleep(Duration::from_millis(100)).await;
            },
            Self::SlowDisk => slow_down_disk(cluster, victim, SLOW_SYNC),
            Self::HungDisk => cluster.disk_control(victim).set(|behaviour| behaviour.is_hung = true),
            Self::KilledAmidSlowDisks => {
                others.for_each(|other| slow_down_disk(cluster, other, SLOW_SYNC));
                cluster.kill(victim);
            }
        }
        std::future::pending().await
    }
}

/// Sets the sync latency of the disk on `host`.
pub fn slow_down_disk(cluster: &Cluster, host: usize, sync: Duration) {
    cluster.disk_control(host).set(|behaviour| (behaviour.sync_min, behaviour.sync_max) = (sync, sync));
}

/// Ends all gray faults. A host that is down stays down.
pub fn heal(cluster: &Cluster) {
    cluster.net().heal();
    for host in 0..cluster.len() {
        cluster.resume(host);
        cluster.disk_control(host).restore_syncs();
        cluster.disk_control(host).set(|behaviour| behaviour.is_hung = false);
    }
}

fn next(cluster: &Cluster, host: usize) -> usize {
    (host + 1) % cluster.len()
}
