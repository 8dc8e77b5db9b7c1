//! Monitors disk space and memory across the cluster.
//!
//! A node whose disk is full periodically retries allocating log space. The leader also polls the other voters for
//! their disk and memory status, and uses the response times to detect a slow network. If too many disks are full to
//! form a quorum, writes are rejected instead of being left to hang.
//!
//! A leader whose own disk is full transfers leadership to a voter with free space, but only if a quorum has free
//! space. Without such a quorum, the new leader could not commit either, and the transfer would only interrupt reads.

mod survey;

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use self::survey::ask;
use crate::log::Log;
use crate::pings::slow_network::SlowNetwork;
use crate::{Member, Parts};

/// Interval for checking local disk space and polling the other voters. The leader notices freed space on a follower
/// within two intervals.
const TICK: Duration = Duration::from_millis(400);

/// Minimum interval between leadership transfers caused by a full disk.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(10);

/// Resource shortages reported by the voters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shortage {
    /// `true` if too many voters have a full disk for the rest to form a quorum.
    pub of_disk: bool,
    /// Memory usage and quota, in bytes, of a voter that has reached its memory quota.
    pub of_memory: Option<(u64, u64)>,
}

/// Spawns the resource monitoring tasks. The returned receiver reports shortages on the voters while this node is the
/// leader.
pub fn start(parts: &Parts, heartbeat_interval: Duration) -> watch::Receiver<Shortage> {
    let (publish, shortage) = watch::channel(Shortage::default());
    parts.tasks.spawn(reserve(parts.log.clone()));
    parts.tasks.spawn(survey_voters(parts.clone(), publish, SlowNetwork::new(heartbeat_interval)));
    shortage
}

/// Periodically retries allocating log space while the disk is full. Runs as a separate task so that slow peers cannot
/// delay recovery.
async fn reserve(log: Log) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !log.has_room() {
            log.try_reserve();
        }
    }
}

/// Periodically polls the voters for their disk and memory status while this node is the leader.
async fn survey_voters(parts: Parts, publish: watch::Sender<Shortage>, mut network: SlowNetwork) {
    let mut leadership = parts.raft.leadership();
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_hand_over: Option<Instant> = None;
    loop {
        tokio::select! {
            biased;
            // Wake up on leadership changes, so that a new leader polls the voters immediately.
            changed = leadership.changed() => if changed.is_err() { return },
            _ = ticks.tick() => {}
        }
        if !leadership.borrow_and_update().is_leader() {
            publish.send_replace(Shortage::default());
            continue;
        }
        let survey = ask(&parts).await;
        publish.send_replace(Shortage { of_disk: survey.is_majority_full(), of_memory: survey.of_memory });
        if network.measured(survey.longest, Instant::now()) {
            tracing::warn!(
                round_trip = ?survey.longest,
                "high latency between nodes may cause unnecessary elections: set heartbeat-interval to at least twice the round-trip time, \
                 and the election timeouts to ten times as much"
            );
        }
        let recently = last_hand_over.is_some_and(|at| at.elapsed() < HAND_OVER_PAUSE);
        if !parts.log.has_room() && survey.has_majority_room() && !recently {
            tracing::warn!("the disk is full; transferring leadership to another node");
            last_hand_over = Some(Instant::now());
            let raft = parts.raft.clone();
            parts.tasks.spawn(async move {
                let with_room = |member: &Member| survey.with_room.contains(&member.node_id);
                raft.hand_over(with_room, HAND_OVER_PAUSE).await;
            });
        }
    }
}
