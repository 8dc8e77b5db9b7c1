//! Handles members that are added before a cluster switches to its peer URLs, but start after the switch.
//!
//! The log of release `17572ca` stores only the address of such a member, and not the `--learner` flag. So the node that
//! receives the request stores the flag in its identity file, and reports it to the leader for the switch. A member
//! without such a record becomes a voter, because release `17572ca` promoted new members automatically.

//!
//! The old log also lacks the member's peer port, so the member may start on any port of its host.
use mokv_proto::cluster;
use mokv_proto::internal::{AddedLearner, EtcdLabel};
use tokio::time::Instant;

use super::rules::label_of;
use crate::cluster::etcd_mode::EtcdMode;
use crate::cluster::members::membership::Membership;
use crate::raft::Member;
use crate::types::NodeId;
use crate::types::error::RequestError;
use crate::types::units::HostPort;
use crate::types::url::{Url, host_of};

impl Membership {
    /// Like [`Membership::expect_member`], but under etcd's flags also records whether the member is a learner.
    pub(crate) async fn expect_with_role(
        &self,
        rpc_addr: String,
        is_learner: bool,
        deadline: Instant,
    ) -> Result<cluster::Member, RequestError> {
        let needs_record = is_learner && self.etcd.is_some();
        // Save the `--learner` flag before adding the member. Otherwise the upgrade could finish in between, and make
        // the member a voter.
        self.record_learner(&rpc_addr, needs_record.then_some(0)).await?;
        let member = self.expect_member(rpc_addr.clone(), deadline).await?;
        // Save the member's ID too, because a future member could reuse the address. Ignore a write error, because the
        // flag is already saved.
        drop(self.record_learner(&rpc_addr, needs_record.then_some(member.node_id)).await);
        Ok(member)
    }

    /// Stores the ID of the learner at `rpc_addr`, or deletes the record if `node_id` is `None`.
    async fn record_learner(&self, rpc_addr: &str, node_id: Option<NodeId>) -> Result<(), RequestError> {
        let written = self.data_dir.amend(|identity| match node_id {
            Some(node_id) => identity.added_learners.insert(rpc_addr.to_owned(), node_id),
            None => identity.added_learners.remove(rpc_addr),
        });
        written.await.map(drop).map_err(|error| RequestError::Unavailable {
            reason: format!(
                "the member was not added, because this node cannot write to its disk ({error}): try another node"
            ),
        })
    }
}

/// Builds the label of an unstarted member. The scheme and port of its peer URL are copied from this node's peer URL.
pub(super) fn label(member: &Member, mode: &EtcdMode, learners: &[AddedLearner]) -> Option<EtcdLabel> {
    let own: Url = mode.options.peer_urls.first()?.parse().ok()?;
    let url = Url { address: HostPort { host: host_of(&member.info.rpc_addr)?, port: own.address.port }, ..own };
    let is_this_member = |learner: &AddedLearner| match learner.node_id {
        0 => learner.rpc_addr == member.info.rpc_addr,
        node_id => node_id == member.node_id,
    };
    Some(EtcdLabel {
        member_id: member.node_id,
        peer_urls: vec![url.to_string()],
        added_as_learner: learners.iter().any(is_this_member),
        added_before_switch: true,
        ..EtcdLabel::default()
    })
}

/// Filters `urls` down to the URLs with the same scheme and host as `member`. The result is empty if the member's peer
/// port is already known.
pub(super) fn urls_on_same_host(member: &Member, urls: &[String]) -> Vec<String> {
    if member.has_started() || !label_of(member).added_before_switch {
        return Vec::new();
    }
    let without_port = |url: &String| url.parse().ok().map(|url: Url| (url.is_tls, url.address.host));
    let hosts: Vec<_> = member.info.peer_urls().iter().filter_map(without_port).collect();
    urls.iter().filter(|url| without_port(url).is_some_and(|host| hosts.contains(&host))).cloned().collect()
}
