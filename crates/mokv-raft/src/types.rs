//! Type configuration for openraft, and conversions between openraft's types and our protobuf messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mokv_base::environment::runtime::NodeRuntime;
pub use mokv_base::types::NodeId;
use mokv_proto::internal::{self, EtcdLabel};
use mokv_store::command::{Batch, Outcomes};
use openraft::impls::leader_id_std;
use openraft::vote::RaftLeaderId;

/// The name and addresses stored for each node in the membership.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberInfo {
    /// Human-readable name of the node.
    pub name: String,
    /// The node's RPC address as `host:port`, or its peer URL. Host names are resolved on every connection attempt.
    pub rpc_addr: String,
    /// The RPC address that the node is about to move to, as set by an operator. Empty if no move is planned.
    pub next_rpc_addr: String,
    /// The member's etcd ID and URLs, if the cluster was started with etcd's flags. Kept in an `Arc`, because each
    /// forwarded request clones the leader's `MemberInfo`.
    pub etcd: Option<Arc<EtcdLabel>>,
    /// The cluster's [`Members::removed`](crate::Members::removed). Every node in openraft's membership carries the
    /// list, because openraft has no other place for it. Empty in a [`Member`](crate::Member).
    pub removed: Arc<[NodeId]>,
}

impl MemberInfo {
    /// Creates a `MemberInfo` with the given name and RPC address.
    pub fn new(name: String, rpc_addr: String) -> Self {
        Self { name, rpc_addr, ..Self::default() }
    }

    /// Creates a member with the etcd metadata `label` and the address `peer_url`.
    pub fn labelled(name: String, peer_url: String, label: EtcdLabel) -> Self {
        let label = EtcdLabel { expected_name: String::new(), ..label };
        Self { etcd: Some(Arc::new(label)), ..Self::new(name, peer_url) }
    }

    /// Creates the `MemberInfo` of a member that was added but has not started yet, and so has no address. Also returns
    /// a temporary node ID for the member, which is its etcd member ID.
    pub fn unstarted(label: EtcdLabel) -> (NodeId, Self) {
        (label.member_id, Self { etcd: Some(Arc::new(label)), ..Self::default() })
    }

    /// Returns the member's peer URLs. Empty unless the cluster was started with etcd's flags.
    pub fn peer_urls(&self) -> &[String] {
        self.etcd.as_ref().map_or(&[], |label| &label.peer_urls)
    }
}

openraft::declare_raft_types!(
    /// Type configuration for openraft. Uses standard Raft semantics, with at most one leader per term.
    pub TypeConfig:
        D = Batch,
        R = Outcomes,
        NodeId = NodeId,
        Node = MemberInfo,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = NodeRuntime,
);

/// A Raft vote. A committed vote identifies an elected leader.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
/// The term and index of a log entry.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// An entry in the Raft log.
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// The voters and learners of a cluster.
pub type RaftMembership = openraft::Membership<NodeId, MemberInfo>;
/// A membership together with the ID of the log entry that contains it.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// Snapshot metadata: the last included log ID and the membership.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// Error for a message that is valid protobuf but not a valid Raft message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed Raft message: {0}")]
pub struct Malformed(pub &'static str);

/// Creates a log ID from a term and an index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(leader_id_std::LeaderId::<u64, u64>::new(term, 0).to_committed(), index)
}

/// Converts a log ID to protobuf.
pub fn log_id_to_proto(id: &LogId) -> internal::LogId {
    internal::LogId { term: id.leader_id.term, index: id.index }
}

/// Converts a log ID from protobuf.
pub fn log_id_from_proto(id: &internal::LogId) -> LogId {
    log_id(id.term, id.index)
}

/// Converts a vote to protobuf.
pub fn vote_to_proto(vote: &Vote) -> internal::Vote {
    internal::Vote { term: vote.leader_id.term, node_id: vote.leader_id.voted_for, committed: vote.committed }
}

/// Converts a vote from protobuf.
pub fn vote_from_proto(vote: &internal::Vote) -> Vote {
    let mut decoded = Vote::new(vote.term, vote.node_id);
    decoded.committed = vote.committed;
    decoded
}

/// Converts a membership to protobuf.
pub fn membership_to_proto(membership: &RaftMembership) -> internal::Membership {
    let configs = membership.get_joint_config().iter();
    internal::Membership {
        configs: configs.map(|voters| internal::Voters { node_ids: voters.iter().copied().collect() }).collect(),
        nodes: membership
            .nodes()
            .map(|(id, MemberInfo { name, rpc_addr, next_rpc_addr, etcd, .. })| internal::Node {
                node_id: *id,
                name: name.clone(),
                rpc_addr: rpc_addr.clone(),
                next_rpc_addr: next_rpc_addr.clone(),
                etcd: etcd.as_deref().cloned(),
            })
            .collect(),
        removed: removed_from(membership).to_vec(),
    }
}

/// Returns the nodes that operators have removed from `membership`.
pub(crate) fn removed_from(membership: &RaftMembership) -> Arc<[NodeId]> {
    membership.nodes().next().map(|(_, info)| info.removed.clone()).unwrap_or_default()
}

/// Converts a membership from protobuf.
///
/// # Errors
///
/// Fails if a voter is missing from the node list, or if there are more than two voter sets.
pub fn membership_from_proto(membership: internal::Membership) -> Result<RaftMembership, Malformed> {
    // The membership is empty until the cluster is initialized.
    if membership.configs.is_empty() && membership.nodes.is_empty() {
        return Ok(RaftMembership::default());
    }
    let removed: Arc<[NodeId]> = membership.removed.into();
    let nodes: BTreeMap<NodeId, MemberInfo> = membership
        .nodes
        .into_iter()
        .map(|internal::Node { node_id, name, rpc_addr, next_rpc_addr, etcd }| {
            (node_id, MemberInfo { name, rpc_addr, next_rpc_addr, etcd: etcd.map(Arc::new), removed: removed.clone() })
        })
        .collect();
    let configs: Vec<BTreeSet<NodeId>> =
        membership.configs.into_iter().map(|voters| voters.node_ids.into_iter().collect()).collect();
    if configs.len() > 2 {
        return Err(Malformed("the membership has more than two voter sets"));
    }
    RaftMembership::new(configs, nodes).map_err(|_| Malformed("a voter is missing from the membership's node list"))
}

/// Converts a membership and its log ID to protobuf.
pub fn stored_membership_to_proto(stored: &StoredMembership) -> internal::StoredMembership {
    internal::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_proto),
        membership: Some(membership_to_proto(stored.membership())),
    }
}

/// Converts a membership and its log ID from protobuf.
///
/// # Errors
///
/// Returns the same errors as [`membership_from_proto`].
pub fn stored_membership_from_proto(stored: internal::StoredMembership) -> Result<StoredMembership, Malformed> {
    let log_id = stored.log_id.as_ref().map(log_id_from_proto);
    Ok(StoredMembership::new(log_id, membership_from_proto(stored.membership.unwrap_or_default())?))
}

/// Converts a log entry to protobuf.
pub fn entry_to_proto(entry: &Entry) -> internal::Entry {
    use internal::entry::Payload;
    internal::Entry {
        log_id: Some(log_id_to_proto(&entry.log_id)),
        payload: match &entry.payload {
            openraft::EntryPayload::Blank => None,
            openraft::EntryPayload::Normal(batch) => Some(Payload::Batch(batch.encoded().clone())),
            openraft::EntryPayload::Membership(membership) => {
                Some(Payload::Membership(membership_to_proto(membership)))
            }
        },
    }
}

/// Converts a log entry from protobuf.
///
/// # Errors
///
/// Fails if the entry has no log ID or contains an invalid membership.
pub fn entry_from_proto(entry: internal::Entry) -> Result<Entry, Malformed> {
    use internal::entry::Payload;
    let log_id = entry.log_id.ok_or(Malformed("the entry has no log ID"))?;
    Ok(Entry {
        log_id: log_id_from_proto(&log_id),
        payload: match entry.payload {
            None => openraft::EntryPayload::Blank,
            Some(Payload::Batch(batch)) => openraft::EntryPayload::Normal(Batch::from_encoded(batch)),
            Some(Payload::Membership(membership)) => {
                openraft::EntryPayload::Membership(membership_from_proto(membership)?)
            }
        },
    })
}

#[cfg(test)]
mod tests {
    use mokv_store::{ClusterTime, command};

    use super::*;

    fn node(n: u64) -> MemberInfo {
        MemberInfo { removed: [8, 7].into(), ..MemberInfo::new(format!("node-{n}"), format!("127.0.0.1:{}", 8400 + n)) }
    }

    #[test]
    fn entries_round_trip() {
        let nodes: BTreeMap<NodeId, MemberInfo> = (1..=4).map(|n| (n, node(n))).collect();
        let joint = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])];
        let membership = RaftMembership::new(joint, nodes).expect("membership");
        let payloads = [
            openraft::EntryPayload::Blank,
            openraft::EntryPayload::Normal(Batch::new(&[command::set("k", "v")], ClusterTime::from_millis(3))),
            openraft::EntryPayload::Membership(membership),
        ];
        for payload in payloads {
            let entry = Entry { log_id: log_id(3, 8), payload };
            assert_eq!(entry_from_proto(entry_to_proto(&entry)).expect("decode"), entry);
        }
    }

    #[test]
    fn votes_round_trip() {
        for vote in [Vote::new(3, 7), Vote::new_committed(4, 9)] {
            assert_eq!(vote_from_proto(&vote_to_proto(&vote)), vote);
        }
    }

    #[test]
    fn empty_membership_round_trips() {
        let none = StoredMembership::default();
        assert_eq!(stored_membership_from_proto(stored_membership_to_proto(&none)).expect("decode"), none);
        assert_eq!(stored_membership_from_proto(internal::StoredMembership::default()).expect("decode"), none);
    }

    #[test]
    fn a_membership_with_an_unknown_voter_is_refused() {
        let config = internal::Voters { node_ids: vec![1] };
        let membership = internal::Membership { configs: vec![config], ..internal::Membership::default() };
        assert!(membership_from_proto(membership).is_err());
    }
}
