//! Verifies that a quorum is reachable before the set of voters is changed.
//!
//! A node that has just died still looks healthy to the leader for a few seconds. A change that relies on that node
//! might never commit, which would block the cluster.

use std::collections::BTreeSet;

use mokv_raft::types::NodeId;
use mokv_raft::{Members, MembersChange};
use tokio::time::{Instant, sleep};

use crate::members::membership::Membership;
use crate::timing::POLL;

/// Counts of total and healthy voters, used to check that a membership change preserves quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quorum {
    /// Number of voters.
    pub(crate) voters: usize,
    /// Number of healthy voters.
    pub(crate) healthy: usize,
}

impl Quorum {
    /// Counts voters from an iterator that yields `true` for each healthy voter and `false` for each unhealthy one.
    pub(crate) fn of(voters: impl Iterator<Item = bool>) -> Self {
        voters.fold(Self { voters: 0, healthy: 0 }, |all, is_healthy| Self {
            voters: all.voters + 1,
            healthy: all.healthy + usize::from(is_healthy),
        })
    }

    /// Returns whether a majority of the voters is healthy.
    pub(crate) fn can_commit(self) -> bool {
        self.healthy > self.voters / 2
    }
}

/// Error returned when too few voters respond to commit a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoQuorum {
    /// Total and healthy counts for the voter set that lacks a quorum.
    pub(crate) quorum: Quorum,
    /// Names of the voters that did not respond.
    pub(crate) silent: Vec<String>,
}

impl Membership {
    /// Waits until a majority of both the old and the new voters has acknowledged a heartbeat sent after this call.
    ///
    /// # Errors
    ///
    /// Returns [`NoQuorum`] if too few voters respond within [`Membership::reachable_within`].
    pub(crate) async fn check_quorum(&self, members: &Members, change: &MembersChange) -> Result<(), NoQuorum> {
        let MembersChange::Voters { add, remove, .. } = change else { return Ok(()) };
        let before: BTreeSet<NodeId> = members.voters().map(|member| member.node_id).collect();
        let after: BTreeSet<NodeId> = before.union(add).filter(|id| !remove.contains(id)).copied().collect();
        let began = Instant::now();
        loop {
            let now = self.raft.membership();
            // Skip the check if this node no longer leads or the membership has changed, because Raft will then reject
            // the change anyway.
            if !self.raft.is_leader() || now.index() != members.index() {
                return Ok(());
            }
            let has_answered =
                |id: &NodeId| now.get(*id).is_some_and(|member| member.was_heard_within(began.elapsed()));
            let quorums = [&after, &before].map(|voters| (voters, Quorum::of(voters.iter().map(has_answered))));
            let Some((voters, quorum)) = quorums.into_iter().find(|(_, quorum)| !quorum.can_commit()) else {
                return Ok(());
            };
            if began.elapsed() >= self.reachable_within() {
                let silent = voters.iter().filter(|id| !has_answered(id)).filter_map(|id| members.get(*id));
                return Err(NoQuorum { quorum, silent: silent.map(|member| member.info.name.clone()).collect() });
            }
            sleep(POLL).await;
        }
    }
}
