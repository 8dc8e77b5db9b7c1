//! Passes a membership change to the leader of a cluster that was started with etcd's flags.

use std::time::Duration;

use futures_util::StreamExt;
use mokv_proto::internal::EtcdChange;
use mokv_proto::internal::admin_request::Change;
use mokv_proto::internal::etcd_change::Kind;
use mokv_raft::{Member, Members};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::Etcd;

/// How long to wait for a membership change to reach this node.
const LEARN_TIMEOUT: Duration = Duration::from_millis(500);

impl Etcd {
    /// Returns whether the cluster manages its members by peer URL, as etcd does. In a new cluster, first waits briefly
    /// for the members to publish their URLs.
    pub(super) async fn await_labels(&self) -> bool {
        if self.node.options().etcd.is_none() {
            return false;
        }
        let has_urls = |member: &Member| member.info.etcd.as_ref().is_some_and(|label| label.clients.is_some());
        self.await_members(|members| members.uses_peer_urls() && members.voters().all(has_urls)).await;
        true
    }

    /// Submits a membership change, then waits briefly for it to appear in this node's member list.
    pub(super) async fn change_member(
        &self,
        kind: Kind,
        member_id: u64,
        peer_urls: Vec<String>,
        deadline: Instant,
    ) -> Result<(), Status> {
        let change = EtcdChange { kind: kind.into(), member_id, peer_urls: peer_urls.clone() };
        self.node.membership().change(Change::Etcd(change), deadline).await?;
        let is_shown = |members: &Members| {
            let member = members.members.iter().find(|member| member.member_id() == member_id);
            match kind {
                // Do not wait if this node removed itself, because it may never receive that log entry.
                Kind::Remove => member.is_none_or(|member| member.node_id == self.node.node_id()),
                Kind::Promote => member.is_some_and(|member| member.is_voter),
                _ => member.is_some_and(|member| member.info.peer_urls() == peer_urls),
            }
        };
        self.await_members(is_shown).await;
        Ok(())
    }

    async fn await_members(&self, holds: impl Fn(&Members) -> bool) {
        let mut changes = self.node.raft().membership_changes();
        let held = async { while !holds(&self.node.raft().membership()) && changes.next().await.is_some() {} };
        drop(timeout(LEARN_TIMEOUT, held).await);
    }
}
