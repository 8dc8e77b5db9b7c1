//! Checks whether a running member has the same name as this new node.
//!
//! A new node replaces a dead member of the same name, because that is how a node is rebuilt. A node that got its name
//! by mistake would do the same as soon as the member reboots. The two cases differ in one respect: only the misnamed
//! node has ever reached the member.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Bootstrap;
use super::core::{BootstrapRequest, BootstrapState};
use crate::types::NodeAddress;

/// A member keeps its name for this long after its last answer, which allows for a slow reboot.
const RESERVED_FOR: Duration = Duration::from_secs(10 * 60);

/// Interval at which the node with the same name is queried.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

impl Bootstrap {
    /// Waits until a member of a cluster answers under this node's name, and returns that member's state. Never
    /// completes if this node belongs to a cluster.
    ///
    /// Gossip alone is no proof, because it lists a dead member as alive for several seconds.
    pub(crate) async fn name_owner(&self) -> BootstrapState {
        let mut outlook = self.outlook();
        loop {
            // Waiting cannot fail, because `self` keeps the channel's sender alive.
            drop(outlook.wait_for(|outlook| outlook.needs_name).await);
            if let Some(address) = self.namesake().and_then(|namesake| namesake.rpc_addr)
                && let Some(other) = self.ask(address, BootstrapRequest::Ask).await
                && owns_name_of(&other, &self.standing())
            {
                return other;
            }
            sleep(ASK_INTERVAL).await;
        }
    }

    /// Waits until `owner` has been renamed, replaced or removed, or has been silent for [`RESERVED_FOR`].
    pub(crate) async fn name_released(&self, owner: &BootstrapState) {
        let mut heard = Instant::now();
        while heard.elapsed() < RESERVED_FOR {
            sleep(ASK_INTERVAL).await;
            match self.ask(owner.node.rpc_addr.clone(), BootstrapRequest::Ask).await {
                Some(answer) if owns_name_of(&answer, &self.standing()) => heard = Instant::now(),
                Some(_) => return,
                None if self.was_removed(owner).await => return,
                None => {}
            }
        }
    }

    /// Asks the other members of `owner`'s cluster whether they have removed it. The first answer counts.
    async fn was_removed(&self, owner: &BootstrapState) -> bool {
        for member in owner.addresses.iter().filter(|member| member.id != owner.node.id) {
            let answer = self.ask(member.rpc_addr.clone(), BootstrapRequest::Ask).await;
            if let Some(answer) = answer.filter(|answer| answer.cluster_id == owner.cluster_id) {
                return lacks(&answer, &owner.node);
            }
        }
        false
    }
}

/// Returns whether `other` is a member of a cluster, and has the name of the new node `me`.
fn owns_name_of(other: &BootstrapState, me: &BootstrapState) -> bool {
    other.node.name == me.node.name && other.cluster_id.is_some() && me.cluster_id.is_none()
}

/// Returns whether the node that sent `answer` knows its cluster's members, and `member` is not among them.
fn lacks(answer: &BootstrapState, member: &NodeAddress) -> bool {
    !answer.addresses.is_empty() && answer.addresses.iter().all(|listed| listed.id != member.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, name: &str, cluster_id: Option<&str>) -> BootstrapState {
        let node = NodeAddress { id, name: name.into(), rpc_addr: String::new() };
        BootstrapState { node, cluster_id: cluster_id.map(str::to_owned), ..BootstrapState::default() }
    }

    #[test]
    fn only_a_member_owns_a_name() {
        let (me, member) = (node(1, "a", None), node(2, "a", Some("c")));
        assert!(owns_name_of(&member, &me));
        assert!(!owns_name_of(&me, &me), "the member's address may now lead to this node");
        assert!(!owns_name_of(&node(2, "b", Some("c")), &me));
        assert!(!owns_name_of(&member, &node(1, "a", Some("c"))), "a member must stay in gossip");
    }

    #[test]
    fn an_empty_member_list_does_not_show_a_removal() {
        let (owner, other) = (node(2, "a", Some("c")).node, node(3, "b", Some("c")));
        let listing = |addresses: &[NodeAddress]| BootstrapState { addresses: addresses.to_vec(), ..other.clone() };
        assert!(lacks(&listing(std::slice::from_ref(&other.node)), &owner));
        assert!(!lacks(&listing(&[other.node.clone(), owner.clone()]), &owner));
        assert!(!lacks(&listing(&[]), &owner));
    }
}
