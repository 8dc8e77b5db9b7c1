//! Injects random faults into the cluster and later heals them.
//!
//! The faults stay within what the cluster must tolerate. Data is lost or corrupted on only a minority of voters at a
//! time. Crashes and power failures may hit all nodes at once.

use std::time::Duration;

use mokv_raft::types::NodeId;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, Excuse};
use crate::gray::{self, Gray};
use crate::net::Names;
use crate::plan::Fault;
use crate::seed;

/// Maximum duration of a temporary fault.
pub(crate) const LASTING_MAX: Duration = Duration::from_secs(4);

/// Maximum time that a node started from a stale disk may run before the cluster rejects it.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a replacement node to become a voter.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(20);

/// Injects random faults into a cluster.
pub struct Nemesis {
    cluster: Cluster,
    rng: SmallRng,
    /// The host whose data is currently lost or corrupted. No other host may be damaged until this one has been
    /// replaced.
    damaged: Option<Damaged>,
    /// The task that injects the current gray fault.
    gray: Option<AbortHandle>,
}

#[derive(Clone, Copy)]
struct Damaged {
    host: usize,
    node_id: NodeId,
}

impl Nemesis {
    /// Creates a fault injector that is seeded from the cluster's plan.
    pub fn new(cluster: &Cluster) -> Self {
        let rng = seed::generator(cluster.plan().seed, "nemesis");
        Self { cluster: cluster.clone(), rng, damaged: None, gray: None }
    }

    /// Injects faults at random intervals until `stop` becomes `true`.
    pub async fn run(&mut self, mut stop: watch::Receiver<bool>) {
        let faults = self.cluster.plan().faults.clone();
        let interval = self.cluster.plan().fault_interval;
        if faults.is_empty() {
            return;
        }
        loop {
            let pause = interval.mul_f64(2.0 * self.rng.random::<f64>());
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = sleep(pause) => {}
            }
            let fault = *faults.choose(&mut self.rng).expect("not empty");
            let is_repaired = self.damaged.is_some() && self.rng.random_bool(0.3);
            let acting = async { if is_repaired { self.replace_damaged().await } else { self.bring(fault).await } };
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => return,
                () = acting => {}
            }
            self.start_some();
        }
    }

    /// Clears all faults, restarts stopped nodes and replaces any damaged node.
    pub async fn relent(&mut self) {
        self.end_gray();
        let cluster = self.cluster.clone();
        cluster.net().set_weather(crate::net::Weather::default());
        for host in 0..cluster.len() {
            cluster.disk_control(host).restore();
            cluster.disk(host).set_capacity(None);
            if self.damaged() != Some(host) {
                cluster.start(host);
            }
        }
        self.replace_damaged().await;
    }

    /// Injects `fault`, choosing the affected hosts at random.
    pub async fn bring(&mut self, fault: Fault) {
        let cluster = self.cluster.clone();
        let host = self.rng.random_range(0..cluster.len());
        cluster.trace().note(format_args!("fault: {fault:?} {host}"));
        cluster.trace().count(format!("fault.{fault:?}"));
        match fault {
            Fault::Kill => cluster.kill(host),
            Fault::PowerLoss => cluster.cut_power(host),
            Fault::Blackout => self.blackout(),
            Fault::Pause => {
                cluster.pause(host);
                self.later(move |cluster| cluster.resume(host));
            }
            Fault::Restart => {
                let after = LASTING_MAX.mul_f64(self.rng.random::<f64>().powi(2));
                let restarting = cluster.clone();
                crate::task::harness(async move {
                    restarting.stop(host).await;
                    sleep(after).await;
                    restarting.start(host);
                });
            }
            Fault::Partition => self.partition(),
            Fault::OneWay => {
                let (from, to) = self.two_hosts();
                cluster.net().cut(from, to);
                self.later(|cluster| cluster.net().heal());
            }
            Fault::Bridge => self.bridge(),
            Fault::Refuse => self.refuse(host),
            Fault::Reset => cluster.net().reset(host),
            Fault::SlowLink => {
                let (from, to) = self.two_hosts();
                cluster.net().slow_down(from, to, LASTING_MAX.mul_f64(self.rng.random::<f64>().powi(3)));
                self.later(|cluster| cluster.net().heal());
            }
            Fault::SlowDisk => {
                let slow = Duration::from_millis(self.rng.random_range(10..600));
                cluster.disk_control(host).set(|behaviour| behaviour.sync_max = slow);
                self.later(move |cluster| cluster.disk_control(host).restore_syncs());
            }
            Fault::HungDisk => {
                cluster.disk_control(host).set(|behaviour| behaviour.is_hung = true);
                self.later(move |cluster| cluster.disk_control(host).set(|behaviour| behaviour.is_hung = false));
            }
            Fault::FullDisk => self.fill(host),
            Fault::FailedSync => {
                cluster.excuse(host, Excuse::FailedCall);
                cluster.disk_control(host).set(|behaviour| behaviour.fail_sync = true);
            }
            Fault::FailedWrite => {
                cluster.excuse(host, Excuse::FailedCall);
                cluster.disk_control(host).set(|behaviour| behaviour.fail_write = true);
            }
            Fault::BitFlip => self.flip_bit(host),
            Fault::LostDisk | Fault::Reconfigure => self.lose_disk(host).await,
            Fault::OldDisk => self.restore_old_disk(host).await,
            Fault::Gray => self.gray(host),
            Fault::Names => {
                let delay = Duration::from_millis([0, 300, 5000][self.rng.random_range(0..3)]);
                let (fails, shift) = (self.rng.random_bool(0.4), self.rng.random_range(0..2));
                cluster.net().set_names(Names { delay, fails, shift });
                cluster.net().reset(host);
                self.later(|cluster| cluster.net().heal());
            }
            Fault::Transfer => drop(cluster.transfer().await),
        }
    }

    /// Schedules a restart of each stopped, undamaged node after a random delay.
    fn start_some(&mut self) {
        for host in 0..self.cluster.len() {
            if self.damaged() == Some(host) || self.cluster.is_up(host) {
                continue;
            }
            let after = LASTING_MAX.mul_f64(self.rng.random::<f64>().powi(2));
            let cluster = self.cluster.clone();
            crate::task::harness(async move {
                sleep(after).await;
                cluster.start(host);
            });
        }
    }

    /// Runs `end` after a random delay, to clear a temporary fault.
    fn later(&mut self, end: impl FnOnce(&Cluster) + Send + 'static) {
        let after = LASTING_MAX.mul_f64(self.rng.random());
        let cluster = self.cluster.clone();
        crate::task::harness(async move {
            sleep(after).await;
            end(&cluster);
        });
    }

    fn two_hosts(&mut self) -> (usize, usize) {
        let hosts = self.shuffled();
        (hosts[0], *hosts.last().expect("at least one"))
    }

    fn shuffled(&mut self) -> Vec<usize> {
        let mut hosts: Vec<usize> = (0..self.cluster.len()).collect();
        hosts.shuffle(&mut self.rng);
        hosts
    }

    fn blackout(&mut self) {
        let by_power = self.rng.random_bool(0.5);
        for host in 0..self.cluster.len() {
            if by_power { self.cluster.cut_power(host) } else { self.cluster.kill(host) }
        }
    }

    fn partition(&mut self) {
        let hosts = self.shuffled();
        let (one, other) = hosts.split_at(self.rng.random_range(0..hosts.len()));
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cluster.net().cut(a, b);
            self.cluster.net().cut(b, a);
        }
        self.later(|cluster| cluster.net().heal());
    }

    fn bridge(&mut self) {
        let hosts = self.shuffled();
        let Some((_, rest)) = hosts.split_first() else { return };
        let (one, other) = rest.split_at(rest.len() / 2);
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cluster.net().cut(a, b);
            self.cluster.net().cut(b, a);
        }
        self.later(|cluster| cluster.net().heal());
    }

    /// Refuses the connections between one host and all others, link by link.
    fn refuse(&mut self, host: usize) {
        let host = self.cluster.leader().filter(|_| self.rng.random_bool(0.7)).unwrap_or(host);
        let mut others = self.shuffled();
        others.retain(|other| *other != host);
        let pause = Duration::from_millis(500).mul_f64(self.rng.random::<f64>().powi(2));
        let lasting = LASTING_MAX.mul_f64(self.rng.random());
        let net = self.cluster.net().clone();
        crate::task::harness(async move {
            for other in others {
                net.refuse(host, other);
                sleep(pause).await;
            }
            sleep(lasting).await;
            net.heal();
        });
    }

    fn gray(&mut self, host: usize) {
        let victim = self.cluster.leader().filter(|_| self.rng.random_bool(0.7)).unwrap_or(host);
        let fault = *Gray::ALL.choose(&mut self.rng).expect("not empty");
        let (cluster, lasting) = (self.cluster.clone(), LASTING_MAX.mul_f64(self.rng.random()));
        let task = crate::task::harness(async move {
            drop(timeout(lasting, fault.last(&cluster, victim)).await);
            gray::heal(&cluster);
        });
        self.gray.replace(task).into_iter().for_each(|earlier| earlier.abort());
    }

    /// Ends the gray fault. This also heals the network, resumes paused nodes and restores all disks.
    fn end_gray(&mut self) {
        self.gray.take().into_iter().for_each(|task| task.abort());
        gray::heal(&self.cluster);
    }

    /// Temporarily leaves a host's disk with little or no free space.
    fn fill(&mut self, host: usize) {
        let disk = self.cluster.disk(host);
        let left = *[0, 700, 5_000, 40_000].choose(&mut self.rng).expect("not empty");
        // Don't fail the test if the node exits. The log reserves some disk space in advance, but that may not be
        // enough for the writes already in flight.
        self.cluster.excuse(host, Excuse::FullDisk);
        disk.set_capacity(Some(disk.used() + left));
        self.later(move |cluster| cluster.disk(host).set_capacity(None));
    }

    fn may_damage(&self) -> bool {
        self.damaged.is_none() && self.cluster.is_formed() && self.cluster.plan().nodes > 2
    }

    /// Kills a node, flips a random bit in one of its files, and restarts it.
    fn flip_bit(&mut self, host: usize) {
        let Some(node_id) = self.cluster.node_id(host).filter(|_| self.may_damage()) else { return };
        self.cluster.kill(host);
        let disk = self.cluster.disk(host);
        let paths = disk.paths();
        let Some(path) = paths.choose(&mut self.rng) else { return };
        let (at, bit) = (self.rng.random::<f64>(), self.rng.random_range(0..8));
        disk.edit(path, |bytes| {
            let at = (bytes.len() as f64 * at) as usize;
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << bit;
            }
        });
        self.cluster.trace().note(format_args!("flipped a bit in {}", path.display()));
        self.cluster.excuse(host, Excuse::Damage);
        self.damaged = Some(Damaged { host, node_id });
        self.cluster.start(host);
    }

    /// Simulates the loss of a host's disk and replaces its node with a new one.
    async fn lose_disk(&mut self, host: usize) {
        let Some(node_id) = self.cluster.node_id(host).filter(|_| self.may_damage()) else { return };
        self.damaged = Some(Damaged { host, node_id });
        self.replace_damaged().await;
    }

    /// Restarts a node from a stale copy of its disk and checks that the cluster rejects it.
    ///
    /// This first waits for the cluster to be healthy, because only a reachable, up-to-date peer can detect the stale
    /// copy.
    async fn restore_old_disk(&mut self, host: usize) {
        let Some(node_id) = self.cluster.node_id(host).filter(|_| self.may_damage()) else { return };
        let cluster = self.cluster.clone();
        cluster.kill(host);
        let copy = cluster.disk(host).copy();
        cluster.start(host);
        if !self.is_quiet().await || cluster.node_id(host) != Some(node_id) {
            return;
        }
        sleep(LASTING_MAX.mul_f64(self.rng.random())).await;
        if !self.is_quiet().await {
            return;
        }
        self.damaged = Some(Damaged { host, node_id });
        cluster.kill(host);
        cluster.set_disk(host, copy);
        cluster.excuse(host, Excuse::OldDisk);
        cluster.start(host);
        cluster.trace().note(format_args!("host {host} gets an old disk"));
        if !cluster.wait(Instant::now() + REFUSAL_TIMEOUT, || cluster.ended(host).is_some()).await
            && self.are_others_well(host)
        {
            cluster.trace().violate(format_args!("node {host} kept running on a stale copy of its disk"));
        }
    }

    /// Heals the network, starts or resumes all nodes, and waits until they are ready. Returns `false` on timeout.
    async fn is_quiet(&mut self) -> bool {
        self.end_gray();
        let cluster = self.cluster.clone();
        for host in 0..cluster.len() {
            cluster.start(host);
        }
        let are_all_ready = || (0..cluster.len()).all(|host| cluster.is_ready(host));
        cluster.wait(Instant::now() + LASTING_MAX, are_all_ready).await
    }

    /// Returns `true` if all nodes except the one on `host` are ready to serve requests.
    fn are_others_well(&self, host: usize) -> bool {
        (0..self.cluster.len()).filter(|other| *other != host).all(|other| self.cluster.is_ready(other))
    }

    /// Removes the damaged node from the cluster and adds a new node with an empty disk on the same host.
    async fn replace_damaged(&mut self) {
        let Some(Damaged { host, node_id }) = self.damaged else { return };
        let cluster = self.cluster.clone();
        let deadline = Instant::now() + REPLACE_TIMEOUT;
        if cluster.node_id(host) == Some(node_id) {
            cluster.kill(host);
            cluster.replace_disk(host);
        }
        if !cluster.remove(node_id, deadline).await {
            return;
        }
        cluster.start(host);
        if cluster.join(host, deadline).await {
            self.damaged = None;
        }
    }

    /// Returns the host whose data is lost or corrupted, if any.
    fn damaged(&self) -> Option<usize> {
        self.damaged.map(|damaged| damaged.host)
    }
}
