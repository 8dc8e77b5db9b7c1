//! Raises the cluster's feature level once all members support the new level. See [`features`](mokv_store::features).
//!
//! New clusters and old data begin below [`BASE_LEVEL`], where nodes serve only local reads. There, a silent member
//! and a full disk do not hold the level back. A member that reports a lower level does, and is refused as a peer.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_raft::peer::{Caller, ConnectionClass, RpcTarget};
use mokv_raft::{Member, Parts};
use mokv_store::command::{self, Batch};
use mokv_store::features::{BASE_LEVEL, FEATURE_LEVEL};
use mokv_store::{ClusterTime, Store};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use crate::timing::{ASK_TIMEOUT, POLL, TICK};

/// Time for which a member's reported feature level stays valid. It is short because the member could restart with an
/// older release.
const ANSWER_VALID: Duration = Duration::from_secs(2);

/// Waits until `store` has reached [`BASE_LEVEL`]. The error says what holds the cluster back.
pub async fn await_base(store: &Store, caller: &Caller, until: Instant) -> Result<(), String> {
    let mut progress = store.progress();
    drop(timeout_at(until, progress.wait_for(|_| store.has_base_level())).await);
    check_base(store, caller)
}

/// Checks that `store` has reached [`BASE_LEVEL`]. The error says what holds the cluster back.
pub(crate) fn check_base(store: &Store, caller: &Caller) -> Result<(), String> {
    if store.has_base_level() {
        return Ok(());
    }
    caller.check_no_older_member()?;
    Err(format!(
        "the leader has not raised the cluster to feature level {BASE_LEVEL} yet. If the leader is not upgraded and a \
         member is down, start or remove that member"
    ))
}

/// Raises the cluster's feature level while this node is the leader, and keeps [`Caller::older_members`] current.
/// Returns once the cluster reaches the highest level that this release supports.
pub async fn raise(parts: Parts) {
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
        // A higher level can wait while the disk is full, so that its entry does not use up the reserved space.
        let may_raise = leadership.borrow_and_update().is_leader() && parts.log.has_room();
        if parts.store.has_base_level() && !may_raise {
            parts.caller.older_members.send_replace(BTreeMap::new());
            continue;
        }
        let members = parts.raft.members();
        let levels = join_all(members.iter().map(|member| level_of(&parts, member))).await;
        let now = Instant::now();
        let new = members.iter().zip(&levels).filter_map(|(member, level)| Some((member.node_id, ((*level)?, now))));
        answered.extend(new);
        answered.retain(|_, (_, at)| now - *at < ANSWER_VALID);
        let level = |member: &Member| answered.get(&member.node_id).map_or(BASE_LEVEL, |(level, _)| *level);
        let older = members.iter().filter(|member| level(member) < BASE_LEVEL);
        parts.caller.older_members.send_replace(older.map(|old| (old.node_id, old.info.name.clone())).collect());
        let Some(common) = members.iter().map(level).min().filter(|common| *common >= BASE_LEVEL) else { continue };
        // Enable new features only if the membership is unchanged. A member that joined in the meantime has not been
        // queried and may not support them.
        let is_same = ids(&members) == ids(&parts.raft.members());
        if is_same && parts.raft.is_leader() && common > parts.store.feature_level() {
            let batch = Batch::new(&[command::raise_level(common)], ClusterTime::default());
            match parts.raft.propose(batch, None).await {
                Ok(_) => tracing::info!(level = common, "raised the feature level"),
                Err(error) => {
                    tracing::debug!(?error, "failed to raise the feature level; retrying");
                    ticks.reset_after(POLL);
                }
            }
        }
    }
    parts.caller.older_members.send_replace(BTreeMap::new());
}

fn ids(members: &[Member]) -> Vec<u64> {
    members.iter().map(|member| member.node_id).collect()
}

/// Returns the feature level that `member` supports, or `None` if it does not respond.
async fn level_of(parts: &Parts, member: &Member) -> Option<u32> {
    if member.node_id == parts.caller.node_id {
        return Some(FEATURE_LEVEL);
    }
    let target = RpcTarget { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
    let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Forward);
    let answer = peer.identify_within(ASK_TIMEOUT).await.ok()?;
    // Check the node ID, because a different node may have taken over the member's address.
    (answer.node_id == member.node_id).then_some(answer.feature_level)
}
