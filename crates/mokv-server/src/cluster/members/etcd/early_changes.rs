//! Saves the membership changes that happen during an upgrade from release `17572ca`.
//!
//! The log of that release stores neither peer URLs nor the `--learner` flag, and its leader demotes voters to keep their
//! number odd. So each upgraded node saves in its identity file the requests that it receives, and the voters that it
//! sees. When the upgrade ends, the leader collects these records and `first_labels.rs` applies them.

use mokv_proto::cluster;
use mokv_proto::internal::EarlyChange;
use mokv_proto::internal::etcd_change::Kind;

use crate::cluster::members::membership::Membership;
use crate::raft::{Member, Members};
use crate::types::NodeId;
use crate::types::error::RequestError;

/// Minimum age in milliseconds at which the record of an unknown member is deleted. A younger record may be for a member
/// that is not in this node's log yet.
const STALE_AFTER_MS: u64 = 600_000;

impl Membership {
    /// Runs `request`, and saves `change` unless the leader refuses the request. Saves nothing without etcd's flags.
    pub(crate) async fn change_early(
        &self,
        change: EarlyChange,
        request: impl Future<Output = Result<cluster::Member, RequestError>>,
    ) -> Result<cluster::Member, RequestError> {
        if self.etcd.is_none() {
            return request.await;
        }
        // Save the change before sending the request, because the upgrade could end before the leader answers.
        let members = self.raft.membership();
        let saved = self.data_dir.amend(|identity| {
            identity.early_changes.retain(|old| !is_stale(old, &members, change.time_ms));
            identity.early_changes.push(change.clone());
        });
        saved.await.map_err(|error| RequestError::Unavailable {
            reason: format!("this node cannot write to its disk ({error}): send the request to another member"),
        })?;
        let result = request.await;
        if let Err(error) = self.data_dir.amend(|identity| settle(&mut identity.early_changes, change, &result)).await {
            tracing::warn!(%error, "cannot save the result of a membership change: check `etcdctl member list` after the upgrade");
        }
        result
    }

    /// Saves the IDs of `voters`, so that they vote after the upgrade even if an older leader demotes them.
    pub(super) async fn remember_voters(&self, voters: Vec<NodeId>) {
        let saved = self.data_dir.amend(|identity| {
            for node_id in voters {
                let promotion = EarlyChange { kind: Kind::Promote.into(), node_id, ..EarlyChange::default() };
                if !identity.early_changes.contains(&promotion) {
                    identity.early_changes.push(promotion);
                }
            }
        });
        if let Err(error) = saved.await {
            tracing::debug!(%error, "cannot save the list of voters; retrying");
        }
    }
}

fn is_stale(change: &EarlyChange, members: &Members, now_ms: u64) -> bool {
    let is_affected = |member: &Member| member.node_id == change.node_id || member.info.rpc_addr == change.rpc_addr;
    now_ms.saturating_sub(change.time_ms) > STALE_AFTER_MS && !members.members.iter().any(is_affected)
}

/// Updates the saved changes with the leader's answer to `change`.
pub(super) fn settle(
    saved: &mut Vec<EarlyChange>,
    change: EarlyChange,
    answer: &Result<cluster::Member, RequestError>,
) {
    let is_unknown = matches!(answer, Err(RequestError::OutcomeUnknown { .. } | RequestError::Unavailable { .. }));
    if is_unknown && change.node_id == 0 {
        // Keep the record, because the leader may have added the member.
        return;
    }
    saved.retain(|old| *old != change);
    if let Ok(member) = answer {
        saved.retain(|old| (old.kind, old.node_id) != (change.kind, member.node_id));
        saved.push(EarlyChange { node_id: member.node_id, ..change });
    }
}
