//! Decides which cluster an empty node joins, and keeps it from forming a cluster in the place of a member.
//!
//! Sharing a gossip pool is not enough, because a cluster keeps contacting the address of a stopped member, and another
//! cluster's node may get that address. An empty node joins a cluster only if:
//! - an address in its `retry-join` has led to a member,
//! - the cluster lists a member with its name and advertised address, or
//! - the cluster's operator adds it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mokv_base::types::NodeId;
use mokv_proto::internal::{AdoptRequest, ClaimRequest};
use tonic::Status;

use super::Bootstrap;
use super::core::{BootstrapRequest, BootstrapState};

/// Minimum time for which a node waits for a claim before it forms a single-member cluster.
const CLAIM_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The same time in heartbeat intervals, because a cluster claims a member only after it has missed a few.
const CLAIM_TIMEOUT_HEARTBEATS: u32 = 5;

impl Bootstrap {
    /// Returns how long a running cluster may need to [claim](crate::members::claim) this node as its member.
    pub(super) fn claim_timeout(&self) -> Duration {
        CLAIM_TIMEOUT_MIN.max(CLAIM_TIMEOUT_HEARTBEATS * self.inner.parts.raft.heartbeat_interval())
    }

    /// Passes the sender of `claim` on to gossip, if its cluster has a member at this node's advertised address and this
    /// node is not in that cluster. What follows is the same as for any cluster in gossip.
    pub fn note_claim(&self, claim: &ClaimRequest) {
        let is_member = self.inner.parts.data_dir.identity().cluster_id.as_ref() == Some(&claim.cluster_id);
        if let Some(gossip) = &self.inner.gossip
            && let Ok(sender) = claim.gossip_addr.parse()
            && claim.rpc_addr == self.inner.me.rpc_addr
            && !is_member
        {
            gossip.claimant.send_replace(Some(sender));
        }
    }

    /// Returns the gossip address of the node that has last claimed this node, if any has.
    pub(super) fn claimant(&self) -> Option<SocketAddr> {
        *self.inner.gossip.as_ref()?.claimant.borrow()
    }

    /// Checks that this node may join the cluster that sent `request`.
    ///
    /// # Errors
    ///
    /// Returns `FAILED_PRECONDITION` with a reason for that cluster's operator.
    pub async fn check_may_join(&self, request: &AdoptRequest) -> Result<(), Status> {
        let discovered = self.discovered();
        // Only an operator can add a node that is alone in gossip. A leader on `fd0b142` does not say who asks.
        let by_operator = self.inner.gossip.is_none() || request.by_operator.unwrap_or(discovered.is_empty());
        if by_operator || self.inner.parts.data_dir.identity().cluster_id.is_some() {
            return Ok(());
        }
        // Ask all nodes, because gossip may not know yet which of them are in a cluster that has just formed.
        let asked = discovered.into_iter().map(|peer| self.ask(peer.node.rpc_addr, BootstrapRequest::Ask));
        let mut answers: FuturesUnordered<_> = asked.collect();
        while let Some(answer) = answers.next().await {
            if answer
                .is_some_and(|there| there.cluster_id.as_ref() == Some(&request.cluster_id) && self.would_join(&there))
            {
                return Ok(());
            }
        }
        Err(Status::failed_precondition(format!(
            "its --retry-join has not led to this cluster. If it belongs here, correct that or run `mokv member add {}`",
            self.inner.me.rpc_addr
        )))
    }

    /// Returns whether this node would join the cluster of the member `there` without an operator.
    fn would_join(&self, there: &BootstrapState) -> bool {
        let (me, reached) = (&self.inner.me, self.reached());
        let mut members = there.addresses.iter();
        members.any(|member| reached.contains(&member.id) || (member.name == me.name && member.rpc_addr == me.rpc_addr))
    }

    /// Returns the other nodes that this node's join addresses lead to.
    pub(super) fn reached(&self) -> BTreeSet<NodeId> {
        let Some(gossip) = &self.inner.gossip else { return BTreeSet::new() };
        gossip
            .reached
            .borrow()
            .values()
            .flatten()
            .copied()
            .filter(|id| *id != self.inner.parts.caller.node_id)
            .collect()
    }
}
