//! Monitors disk space and memory across the cluster.
//!
//! A node whose disk is full periodically retries allocating log space. The leader also polls the other voters for
//! their disk and memory status, and uses the response times to detect a slow network. If too many disks are full to
//! form a quorum, writes are rejected instead of being left to hang.
//!
//! A leader whose own disk is full transfers leadership to a voter with free space, but only if a quorum has free
//! space. Without such a quorum, the new leader could not commit either, and the transfer would only interrupt reads.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::types::majority;
use mokv_proto::internal::IdentifyResponse;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::log::Log;
use crate::peer::{ConnectionClass, RpcTarget};
use crate::pings::slow_network::SlowNetwork;
use crate::types::NodeId;
use crate::{Member, Parts};

/// Interval for checking local disk space and polling the other voters. The leader notices freed space on a follower
/// within two intervals.
const TICK: Duration = Duration::from_millis(400);

/// Timeout for polling a voter's status. A voter that times out is polled again on the next tick.
const ASK_TIMEOUT: Duration = Duration::from_millis(400);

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

/// The result of polling all voters for their resource status. Voters that did not respond are in neither `with_room`
/// nor `full`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Survey {
    voters: usize,
    with_room: BTreeSet<NodeId>,
    full: BTreeSet<NodeId>,
    /// Memory usage and quota, in bytes, of a voter that has reached its memory quota.
    of_memory: Option<(u64, u64)>,
    /// The slowest response time among the voters.
    longest: Duration,
}

impl Survey {
    /// Returns `true` if too many voters have a full disk for the rest to form a quorum.
    fn is_majority_full(&self) -> bool {
        self.voters - self.full.len() < majority(self.voters)
    }

    fn has_majority_room(&self) -> bool {
        self.with_room.len() >= majority(self.voters)
    }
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

/// Polls all voters concurrently for their disk and memory status.
async fn ask(parts: &Parts) -> Survey {
    let voters: Vec<Member> = parts.raft.members().into_iter().filter(|member| member.is_voter).collect();
    let mut survey = Survey { voters: voters.len(), ..Survey::default() };
    for (node_id, told, took) in join_all(voters.into_iter().map(|voter| ask_one(parts, voter))).await {
        let Some(told) = told else { continue };
        survey.longest = survey.longest.max(took);
        let set = if told.disk_full { &mut survey.full } else { &mut survey.with_room };
        set.insert(node_id);
        survey.of_memory =
            survey.of_memory.or((told.memory_quota > 0).then_some((told.memory_used, told.memory_quota)));
    }
    survey
}

/// Polls one voter. Returns its ID, its response (if any) and the round-trip time.
async fn ask_one(parts: &Parts, voter: Member) -> (NodeId, Option<IdentifyResponse>, Duration) {
    let (node_id, began) = (voter.node_id, Instant::now());
    if node_id == parts.caller.node_id {
        // Report only the disk status for the local node. Its memory quota is checked separately on the write path.
        let own = IdentifyResponse { disk_full: !parts.log.has_room(), ..IdentifyResponse::default() };
        return (node_id, Some(own), Duration::ZERO);
    }
    let target = RpcTarget { node_id: Some(node_id), rpc_addr: voter.info.rpc_addr };
    let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Forward);
    let answer = peer.identify_within(ASK_TIMEOUT).await.ok();
    // Check the node ID in the response, because a different node may have taken over the address.
    (node_id, answer.filter(|answer| answer.node_id == node_id), began.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(voters: usize, with_room: &[NodeId], full: &[NodeId]) -> Survey {
        Survey {
            voters,
            with_room: with_room.iter().copied().collect(),
            full: full.iter().copied().collect(),
            ..Survey::default()
        }
    }

    /// A voter that does not respond must not count towards rejecting writes or towards transferring leadership.
    #[test]
    fn unresponsive_voters_count_as_neither_full_nor_free() {
        for (survey, is_majority_full, has_majority_room) in [
            (survey(1, &[1], &[]), false, true),
            (survey(1, &[], &[1]), true, false),
            (survey(3, &[1, 2], &[3]), false, true),
            (survey(3, &[1], &[3]), false, false),
            (survey(3, &[1], &[2, 3]), true, false),
            (survey(4, &[1, 2], &[3, 4]), true, false),
            (survey(5, &[], &[4, 5]), false, false),
        ] {
            assert_eq!(survey.is_majority_full(), is_majority_full, "{survey:?}");
            assert_eq!(survey.has_majority_room(), has_majority_room, "{survey:?}");
        }
    }
}
