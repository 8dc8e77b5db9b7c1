//! Raises the cluster's feature level once all members support the new level. See [`features`](crate::store::features).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::peer::{ConnectionClass, Target};
use crate::raft::{Member, Parts};
use crate::store::ClusterTime;
use crate::store::command::{self, Batch};
use crate::store::features::FEATURE_LEVEL;

/// Interval at which the leader polls the members for their supported feature level.
const TICK: Duration = Duration::from_millis(250);

/// Timeout for querying a member's feature level. A healthy node responds much faster.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which a member's reported feature level stays valid. It is short because the member could restart with an
/// older release.
const ANSWER_VALID: Duration = Duration::from_secs(2);

/// Raises the cluster's feature level while this node is the leader. Returns once the cluster reaches the highest level
/// that this release supports.
pub(crate) async fn raise(parts: Parts) {
    let mut leadership = parts.raft.leadership();
    // Cache recent responses, so that the members don't all have to respond in the same round.
    let mut answered = BTreeMap::new();
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while parts.store.feature_level() < FEATURE_LEVEL {
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            _ = ticks.tick() => {}
        }
        // Only the leader can enable new features. Doing so writes a log entry, so postpone it while the disk is full
        // to avoid using up the reserved space.
        if !leadership.borrow_and_update().is_leader() || !parts.log.has_room() {
            continue;
        }
        let members = parts.raft.members();
        let levels = join_all(members.iter().map(|member| level_of(&parts, member))).await;
        let now = Instant::now();
        let new = members.iter().zip(&levels).filter_map(|(member, level)| Some((member.node_id, ((*level)?, now))));
        answered.extend(new);
        answered.retain(|_, (_, at)| now - *at < ANSWER_VALID);
        let levels: Vec<_> = members.iter().map(|member| Some(answered.get(&member.node_id)?.0)).collect();
        let Some(common) = common_level(&levels) else { continue };
        // Enable new features only if the membership is unchanged. A member that joined in the meantime has not been
        // queried and may not support them.
        let is_same = ids(&members) == ids(&parts.raft.members());
        if is_same && common > parts.store.feature_level() {
            let batch = Batch::new(&[command::raise_level(common)], ClusterTime::default());
            match parts.raft.propose(batch, None).await {
                Ok(_) => {
                    tracing::info!(level = common, "raised the feature level, because all members now support it")
                }
                Err(error) => tracing::debug!(?error, "failed to enable new cluster features; retrying"),
            }
        }
    }
}

fn ids(members: &[Member]) -> Vec<u64> {
    members.iter().map(|member| member.node_id).collect()
}

/// Returns the highest feature level that all members support, or `None` if any member's level is unknown.
fn common_level(levels: &[Option<u32>]) -> Option<u32> {
    levels.iter().copied().min().flatten()
}

/// Returns the feature level that `member` supports, or `None` if it does not respond.
async fn level_of(parts: &Parts, member: &Member) -> Option<u32> {
    if member.node_id == parts.caller.node_id {
        return Some(FEATURE_LEVEL);
    }
    let target = Target { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
    let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Forward);
    let answer = peer.identify_within(ASK_TIMEOUT).await.ok()?;
    // Check the node ID, because a different node may have taken over the member's address.
    (answer.node_id == member.node_id).then_some(answer.feature_level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_level_is_the_minimum_and_requires_all_responses() {
        assert_eq!(common_level(&[Some(2), Some(1), Some(3)]), Some(1));
        assert_eq!(common_level(&[Some(2), None, Some(3)]), None);
        assert_eq!(common_level(&[]), None);
    }
}
