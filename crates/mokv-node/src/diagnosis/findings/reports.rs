//! The reports of all nodes, and how many failures they leave the cluster able to survive.

use mokv_base::problems::Problem;
use mokv_base::types::majority;
use mokv_proto::inspect::{Event, NodeReport};
use mokv_proto::phrases::{DISK_IS_FULL, DISK_IS_STALLED, NEW_CLUSTER};

/// A point-in-time view of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterReports<'a> {
    /// One report per member. The report of an unreachable member contains little more than its name.
    pub nodes: &'a [NodeReport],
    /// Journal events from all nodes, newest first.
    pub events: &'a [Event],
    /// Current time on the node that runs the diagnosis, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl<'a> ClusterReports<'a> {
    pub(in crate::diagnosis) fn voters(&self) -> impl Iterator<Item = &'a NodeReport> {
        self.nodes.iter().filter(|node| node.votes)
    }

    pub(super) fn answering(&self) -> impl Iterator<Item = &'a NodeReport> {
        self.nodes.iter().filter(|node| node.answers)
    }

    pub(super) fn leader(&self) -> Option<&'a NodeReport> {
        let works =
            |node: &NodeReport| node.ready || (node.has_leader && !node.not_ready_reason.starts_with(NEW_CLUSTER));
        self.answering().filter(|node| node.state == "leader" && works(node)).max_by_key(|node| node.term)
    }

    /// Returns why the voter `node` cannot acknowledge writes, or `None` if it can.
    pub(super) fn weakness(&self, node: &NodeReport) -> Option<String> {
        let leader = self.leader().filter(|leader| leader.node_id != node.node_id);
        let weakness = match leader {
            _ if is_starved(node) => "waits for a processor".into(),
            _ if !node.answers => "does not answer".into(),
            _ if node.no_space.starts_with(DISK_IS_FULL) => "has a full disk".into(),
            _ if node.behind_ms > 0 => format!("is {} s behind", node.behind_ms / 1000),
            _ if !node.ready => "is not ready".into(),
            Some(leader) if !leader.reaches.contains(&node.node_id) => "is out of the leader's reach".into(),
            Some(leader) if leader.loses_large_packets_to.contains(&node.node_id) => {
                "misses the leader's large packets".into()
            }
            _ => return None,
        };
        Some(format!("{} {weakness}", node.name))
    }

    /// Returns how many more voters can fail without the cluster losing quorum.
    pub(in crate::diagnosis) fn tolerates(&self) -> usize {
        let is_leader = |node: &NodeReport| self.leader().is_some_and(|leader| leader.node_id == node.node_id);
        let healthy = self.voters().filter(|node| self.weakness(node).is_none());
        let (leader, followers): (Vec<_>, Vec<_>) = healthy.partition(|node| is_leader(node));
        // Count only the followers that the best-connected follower can reach. If the leader fails, a candidate can get
        // votes only from followers that it reaches.
        let reached = |node: &&NodeReport| followers.iter().filter(|other| passes(node, other)).count();
        let connected = leader.len() + followers.iter().map(reached).max().unwrap_or(0);
        connected.saturating_sub(majority(self.voters().count()))
    }
}

/// Returns whether `from` can reach `to` with both small and large messages.
pub(super) fn passes(from: &NodeReport, to: &NodeReport) -> bool {
    let is_reached = from.reaches.contains(&to.node_id) && !from.loses_large_packets_to.contains(&to.node_id);
    is_reached || from.node_id == to.node_id
}

/// Returns whether `from` reaches `to`, but one of them does not accept the other.
pub(super) fn is_refused(from: &NodeReport, to: &NodeReport) -> bool {
    from.refusals.iter().any(|refusal| refusal.node_id == to.node_id)
}

/// Returns whether `node` waits too long for a processor. Its links then seem slow or broken, although they are not.
pub(super) fn is_starved(node: &NodeReport) -> bool {
    node.problems.iter().any(|problem| problem.kind == Problem::Processor.name())
}

pub(super) fn has_stalled_disk(node: &NodeReport) -> bool {
    node.not_ready_reason.starts_with(DISK_IS_STALLED)
}
