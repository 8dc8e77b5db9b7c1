//! Saves the membership changes that happen during an upgrade from release `17572ca`.
//!
//! That release loses information: its log stores neither peer URLs nor the `--learner` flag, and its leader demotes
//! voters to keep their number odd. So each upgraded node records the membership requests and the current voters in its
//! identity file. Upgraded nodes copy these records from each other. When the upgrade ends, `first_labels.rs` applies
//! them.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use mokv_proto::cluster;
use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{EarlyChange, IdentifyResponse};
use tokio::time::{Instant, sleep, timeout};

use super::first_labels::added_as;
use crate::cluster::discovery::Peers;
use crate::cluster::members::membership::Membership;
use crate::cluster::members::{IDENTIFY_TIMEOUT, POLL};
use crate::raft::{Member, Members};
use crate::types::NodeId;
use crate::types::error::RequestError;

impl Membership {
    /// Sends a membership `request` to the leader. During an upgrade, also saves its details (`change`) on disk,
    /// because the old log format cannot store them.
    pub(crate) async fn change_early(
        &self,
        mut change: EarlyChange,
        deadline: Instant,
        request: impl Future<Output = Result<cluster::Member, RequestError>>,
    ) -> Result<cluster::Member, RequestError> {
        if self.etcd.is_none() {
            return request.await;
        }
        // Give this change a later timestamp than all known changes, even if this node's clock is behind.
        let known = self.data_dir.identity().early_changes;
        let time_ms = known.iter().map(|old| old.time_ms + 1).fold(change.time_ms, u64::max);
        change.time_ms = time_ms;
        // Save the change before sending the request, because the upgrade could end before the leader answers.
        let saved = self.data_dir.amend(|identity| identity.early_changes.push(change.clone()));
        saved.await.map_err(|error| RequestError::Unavailable {
            reason: format!("this node cannot write to its disk ({error}): send the request to another member"),
        })?;
        let result = request.await;
        if let Err(error) = self.data_dir.amend(|identity| settle(&mut identity.early_changes, change, &result)).await {
            tracing::warn!(%error, "cannot save the result of a membership change: check `etcdctl member list` after the upgrade");
        }
        if result.is_ok() {
            // Use at most half of the remaining time, so that the client still gets its answer.
            let limit = IDENTIFY_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
            let members = self.raft.members();
            drop(timeout(limit, join_all(members.iter().map(|member| self.await_copy(member, time_ms)))).await);
        }
        result
    }

    /// Waits until `member` has copied the change that was requested at `time_ms`. Returns early if the member is down or
    /// runs an older release.
    async fn await_copy(&self, member: &Member, time_ms: u64) {
        while !self.raft.membership().uses_peer_urls()
            && let Ok(IdentifyResponse { etcd: Some(node), .. }) = self.identify(&member.info.rpc_addr).await
            && node.early_changes.iter().all(|change| change.time_ms != time_ms)
        {
            sleep(POLL).await;
        }
    }

    /// Returns the members that were added with `--learner` during the upgrade. Autopilot must not promote them.
    pub(crate) fn requested_learners(&self, members: &Members, peers: Option<&Peers>) -> BTreeSet<NodeId> {
        let changes = self.data_dir.identity().early_changes;
        let is_requested = |member: &&Member| {
            let peer = peers.and_then(|peers| peers.get(&member.info.name));
            let is_own_url = |url: &String| peer.is_some_and(|peer| url.ends_with(&format!("//{}", peer.gossip_addr)));
            added_as(member, is_own_url, &changes) == Some(Kind::AddLearner)
        };
        members.members.iter().filter(is_requested).map(|member| member.node_id).collect()
    }

    /// Saves the IDs of the current voters. A leader on the old release may demote a voter, and the saved IDs allow
    /// promoting that voter again when the upgrade ends.
    pub(super) async fn remember_voters(&self, members: &Members) {
        let promotion = |voter: &Member| EarlyChange {
            kind: Kind::Promote.into(),
            node_id: voter.node_id,
            is_confirmed: true,
            ..EarlyChange::default()
        };
        self.save_confirmed(members.voters().map(promotion).collect()).await;
    }

    /// Saves `changes` in this node's identity file. Skips the changes that the leader has not confirmed.
    pub(super) async fn save_confirmed(&self, changes: Vec<EarlyChange>) {
        let confirmed = changes.into_iter().filter(|change| change.is_confirmed);
        let saved =
            self.data_dir.amend(|identity| confirmed.for_each(|change| merge(&mut identity.early_changes, change)));
        if let Err(error) = saved.await {
            tracing::debug!(%error, "cannot save the membership changes of the upgrade; retrying");
        }
    }
}

/// Adds a confirmed change to `saved`. Keeps only the latest change of each kind for a member.
fn merge(saved: &mut Vec<EarlyChange>, change: EarlyChange) {
    match saved.iter_mut().find(|old| old.is_confirmed && (old.kind, old.node_id) == (change.kind, change.node_id)) {
        Some(old) if old.time_ms < change.time_ms => *old = change,
        Some(_) => {}
        None => saved.push(change),
    }
}

/// Updates the saved changes with the leader's answer to `change`.
pub(super) fn settle(
    saved: &mut Vec<EarlyChange>,
    change: EarlyChange,
    answer: &Result<cluster::Member, RequestError>,
) {
    let is_unknown = matches!(answer, Err(RequestError::OutcomeUnknown { .. } | RequestError::Unavailable { .. }));
    if is_unknown && change.node_id == 0 {
        // Keep the saved change, because the leader may have added the member despite the error.
        return;
    }
    saved.retain(|old| *old != change);
    if let Ok(member) = answer {
        merge(saved, EarlyChange { node_id: member.node_id, is_confirmed: true, ..change });
    }
}
