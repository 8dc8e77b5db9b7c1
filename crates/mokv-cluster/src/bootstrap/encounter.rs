//! Decides what happens when two clusters discover each other through gossip.
//!
//! Clusters never merge, and usually both keep running. To prevent a split brain, a cluster stops serving if it was
//! created by accident in one of these ways:
//! - A member of the other cluster lost its disk or was recovered, and started a new cluster.
//! - A single node was restored from the same source as the other cluster.
//!
//! If both clusters are single restored nodes, both stop until an operator chooses one.

use mokv_base::types::NodeAddress;

use super::core::BootstrapState;

/// The action that a cluster takes when it discovers another cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// The cluster keeps running normally.
    Stays,
    /// The cluster has one node and was never written to, so the node abandons it. It then joins the other cluster
    /// like any empty node.
    Dissolves,
    /// The cluster stops serving clients but keeps its data. This happens if one of its nodes belonged to the other
    /// cluster and then lost its disk or was recovered. The string is that node's name.
    StopsServing(String),
    /// The single-node cluster keeps its data but stops serving clients, because another cluster was restored from the
    /// same source.
    StopsAsCopy,
}

impl Fate {
    /// Decides what the local cluster (`here`) does after discovering another cluster (`there`). `here.addresses` must
    /// list only running members.
    ///
    /// At most one of the two clusters dissolves. Both stop serving only if each is a single restored node.
    pub fn of(here: &BootstrapState, there: &BootstrapState) -> Self {
        let (Some(ours), Some(theirs)) = (&here.cluster_id, &there.cluster_id) else { return Self::Stays };
        if ours == theirs {
            return Self::Stays;
        }
        let is_young = |node: &BootstrapState| node.members == 1 && !node.is_taken;
        if is_young(here) && (!is_young(there) || ours > theirs) {
            return Self::Dissolves;
        }
        if is_lone_copy(here, there) && !is_young(there) {
            return Self::StopsAsCopy;
        }
        match here.addresses.iter().find(|member| there.addresses.iter().any(|known| replaces(member, known))) {
            // Keep serving, because the other cluster is empty and will dissolve itself.
            Some(_) if is_young(there) => Self::Stays,
            Some(member) => Self::StopsServing(member.name.clone()),
            None => Self::Stays,
        }
    }
}

/// Returns whether cluster `here` is a single-node duplicate of cluster `there`. This means that both were restored or
/// recovered from the same cluster, and `here` has never had a second member.
fn is_lone_copy(here: &BootstrapState, there: &BootstrapState) -> bool {
    let (Some(ours), Some(theirs)) = (&here.origin, &there.origin) else { return false };
    here.is_restored_alone() && ours.source_cluster_id == theirs.source_cluster_id
}

/// Returns whether two nodes have the same name and address but different IDs, which indicates that the disk was
/// replaced.
fn replaces(node: &NodeAddress, other: &NodeAddress) -> bool {
    (&node.name, &node.rpc_addr) == (&other.name, &other.rpc_addr) && node.id != other.id
}

#[cfg(test)]
mod tests {
    use mokv_raft::identity::Origin;

    use super::*;

    /// Builds the state of a cluster from a list of `(node ID, name)` pairs.
    fn cluster(id: &str, nodes: &[(u64, &str)], is_taken: bool) -> BootstrapState {
        let addresses = nodes.iter().map(|(id, name)| NodeAddress {
            id: *id,
            name: (*name).to_owned(),
            rpc_addr: format!("{name}:8400"),
        });
        BootstrapState {
            cluster_id: Some(id.into()),
            members: nodes.len(),
            is_taken,
            addresses: addresses.collect(),
            ..BootstrapState::default()
        }
    }

    #[test]
    fn only_an_empty_cluster_of_one_dissolves() {
        let fate = |here: &BootstrapState, there: &BootstrapState| (Fate::of(here, there), Fate::of(there, here));
        let (young, younger) = (cluster("a", &[(1, "a")], false), cluster("b", &[(2, "b")], false));
        let (taken, large) = (cluster("c", &[(3, "c")], true), cluster("d", &[(4, "d"), (5, "e")], false));
        assert_eq!(fate(&young, &younger), (Fate::Stays, Fate::Dissolves), "only one of two empty clusters dissolves");
        for other in [&taken, &large] {
            assert_eq!(fate(&young, other), (Fate::Dissolves, Fate::Stays));
        }
        assert_eq!(fate(&taken, &large), (Fate::Stays, Fate::Stays));
        assert_eq!(Fate::of(&young, &young), Fate::Stays);
        assert_eq!(Fate::of(&young, &BootstrapState::default()), Fate::Stays);
    }

    #[test]
    fn cluster_formed_after_disk_loss_stops_serving() {
        let whole = cluster("old", &[(1, "a"), (2, "b"), (3, "c")], true);
        // Node "a" lost its disk, so only "b" and "c" are still running in the old cluster.
        let rest = cluster("old", &[(2, "b"), (3, "c")], true);
        let new = cluster("new", &[(9, "a")], true);
        assert_eq!(Fate::of(&new, &whole), Fate::StopsServing("a".into()));
        assert_eq!(Fate::of(&rest, &new), Fate::Stays);
        // Two unrelated clusters both keep running.
        let stray = cluster("stray", &[(7, "x"), (8, "y")], true);
        assert_eq!((Fate::of(&stray, &whole), Fate::of(&whole, &stray)), (Fate::Stays, Fate::Stays));
    }
    #[test]
    fn restored_nodes_from_one_source_stop_serving_while_they_are_alone() {
        let restored = |id: &str, nodes: &[(u64, &str)], source: &str, has_grown| BootstrapState {
            origin: Some(Origin { source_cluster_id: source.into(), has_grown }),
            ..cluster(id, nodes, true)
        };
        let fate = |here: &BootstrapState, there: &BootstrapState| (Fate::of(here, there), Fate::of(there, here));
        let (one, other) = (restored("a", &[(1, "a")], "old", false), restored("b", &[(2, "b")], "old", false));
        assert_eq!(fate(&one, &other), (Fate::StopsAsCopy, Fate::StopsAsCopy));
        let three = restored("d", &[(4, "d"), (5, "e"), (6, "f")], "old", true);
        assert_eq!(fate(&one, &three), (Fate::StopsAsCopy, Fate::Stays), "a multi-node cluster keeps serving");
        let shrunk = restored("g", &[(7, "g")], "old", true);
        assert_eq!(fate(&one, &shrunk), (Fate::StopsAsCopy, Fate::Stays), "a cluster that has shrunk keeps serving");
        for stranger in [restored("h", &[(8, "h")], "another", false), cluster("old", &[(9, "i")], true)] {
            assert_eq!(fate(&one, &stranger), (Fate::Stays, Fate::Stays));
        }
        let young = cluster("j", &[(10, "j")], false);
        assert_eq!(fate(&one, &young), (Fate::Stays, Fate::Dissolves));
    }
}
