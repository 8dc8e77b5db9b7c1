//! Decides which cluster an empty node joins.
//!
//! Sharing a gossip pool is not enough, because a cluster keeps contacting the address of a stopped member, and another
//! cluster's node may get that address. An empty node joins a cluster only if:
//! - an address in its `retry-join` has led to a member,
//! - the cluster lists a member with its name and advertised address, or
//! - the cluster's operator adds it.

use std::collections::BTreeSet;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mokv_proto::internal::AdoptRequest;
use tonic::Status;

use super::Bootstrap;
use super::core::{BootstrapRequest, BootstrapState};
use crate::types::NodeId;

impl Bootstrap {
    /// Checks that this node may join the cluster that sent `request`.
    ///
    /// # Errors
    ///
    /// Returns `FAILED_PRECONDITION` with a reason for that cluster's operator.
    pub(crate) async fn check_may_join(&self, request: &AdoptRequest) -> Result<(), Status> {
        let discovered = self.discovered();
        // Only an operator can add a node that is alone in gossip. Older leaders do not say who asks.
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
    pub(super) fn would_join(&self, there: &BootstrapState) -> bool {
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
