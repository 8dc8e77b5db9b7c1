//! Checks whether a running member has the same name as this new node.
//!
//! A new node replaces a dead member of the same name, because that is how a node is rebuilt. A node that got its name
//! by mistake would do the same as soon as the member reboots. The two cases differ in one respect: only the misnamed
//! node has ever seen the member running.

use std::time::Duration;

use mokv_proto::internal::IdentifyResponse;
use mokv_raft::peer::{ConnectionClass, RpcTarget};
use tokio::time::{Instant, sleep};

use super::core::BootstrapRequest;
use super::{ASK_TIMEOUT, Bootstrap};

/// A member keeps its name for this many minutes after its last answer, which allows for a slow reboot.
const RESERVED_MINUTES: u64 = 10;

/// Interval at which the node with the same name is queried.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

impl Bootstrap {
    /// Waits until a running member answers under this node's name, and returns that member. Never completes if this
    /// node belongs to a cluster.
    ///
    /// Asks the member directly, because gossip lists a dead member as alive for several seconds.
    pub async fn name_owner(&self) -> IdentifyResponse {
        let mut outlook = self.outlook();
        loop {
            // Waiting cannot fail, because `self` keeps the channel's sender alive.
            drop(outlook.wait_for(|outlook| outlook.needs_name).await);
            if let Some(address) = self.namesake().and_then(|namesake| namesake.rpc_addr)
                && let Some(other) = self.identify(&address).await
                && owns(&other, &self.inner.me.name)
                && self.inner.parts.data_dir.identity().cluster_id.is_none()
            {
                return other;
            }
            sleep(ASK_INTERVAL).await;
        }
    }

    /// Waits until `owner` has been renamed or removed, has been silent for `RESERVED_MINUTES`, or has lost its
    /// address to this node.
    ///
    /// Gossip must be stopped first. That ends the bootstrap rounds, so this method reports why the node waits.
    pub async fn name_released(&self, owner: &IdentifyResponse) {
        let IdentifyResponse { name, rpc_addr, .. } = owner;
        let conflict = self.inner.outlook.borrow().waits_for.clone().unwrap_or_default();
        let reason = format!(
            "{conflict}. To replace the other node, stop it and restart this one. Otherwise this node waits until the other \
             has been removed, or has been down for {RESERVED_MINUTES} minutes"
        );
        let mut heard = Instant::now();
        while heard.elapsed() < Duration::from_secs(RESERVED_MINUTES * 60) {
            self.tell(|outlook| outlook.waits_for = Some(reason.clone()));
            sleep(ASK_INTERVAL).await;
            match self.identify(rpc_addr).await {
                Some(answer) if answer.node_id == owner.node_id && answer.name != *name => return,
                Some(answer) if answer.node_id == owner.node_id => heard = Instant::now(),
                // The member's host name now leads to this node, as it does after a pod has been replaced.
                Some(answer) if answer.node_id == self.inner.parts.caller.node_id => return,
                _ if self.was_removed(owner).await => return,
                _ => {}
            }
        }
    }

    /// Asks the other members of `owner`'s cluster whether they have removed it. The first answer counts.
    async fn was_removed(&self, owner: &IdentifyResponse) -> bool {
        for peer in self.discovered() {
            if let Some(answer) = self.ask(peer.node.rpc_addr, BootstrapRequest::Ask).await
                && answer.cluster_id.as_ref() == Some(&owner.cluster_id)
                && !answer.addresses.is_empty()
            {
                return answer.addresses.iter().all(|member| member.id != owner.node_id);
            }
        }
        false
    }

    async fn identify(&self, address: &str) -> Option<IdentifyResponse> {
        let (parts, target) = (&self.inner.parts, RpcTarget { node_id: None, rpc_addr: address.to_owned() });
        let peer = parts.peers.peer(&parts.caller, &target, ConnectionClass::Forward);
        peer.identify_within(ASK_TIMEOUT).await.ok()
    }
}

/// Returns whether `node` is a running member with the given name. A member that is already shutting down does not
/// count, because its replacement may be started before it has exited.
fn owns(node: &IdentifyResponse, name: &str) -> bool {
    node.name == name && !node.cluster_id.is_empty() && !node.stopping && !node.leaving
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_member_owns_a_name() {
        let member = IdentifyResponse { name: "a".into(), cluster_id: "c".into(), ..IdentifyResponse::default() };
        assert!(owns(&member, "a"));
        assert!(!owns(&member, "b"));
        assert!(!owns(&IdentifyResponse { cluster_id: String::new(), ..member.clone() }, "a"));
        assert!(!owns(&IdentifyResponse { stopping: true, ..member.clone() }, "a"));
        assert!(!owns(&IdentifyResponse { leaving: true, ..member }, "a"));
    }
}
