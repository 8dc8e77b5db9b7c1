//! A node's promise to join a cluster that is being formed. The promise is stored in the identity file:
//!
//! ```text
//! turn = 1
//! promise = 0f2c9a4be67d4c5e9a3b1d2c4e5f6071
//! founder = 5577006791947779410 0 node-0 10.0.0.1:8400
//! founder = 8674665223082153551 0 node-1 10.0.0.2:8400
//! ```
//!
//! Each `founder` line holds an initial member's node ID, bootstrap round (`turn`), name and address. See
//! `mokv_cluster::bootstrap` for the protocol.

use std::collections::BTreeSet;
use std::fmt::Write;

use mokv_base::types::{NodeAddress, NodeId, majority};

/// Maximum number of initial members in a proposal. Larger proposals are rejected as invalid.
const INITIAL_MEMBERS_MAX: usize = 64;

/// Maximum length in bytes of an initial member's name or address. Large enough for any hostname plus a port.
const TEXT_BYTES_MAX: usize = 260;

/// A proposal to form a new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Unique ID of the proposed cluster, chosen by the proposer.
    pub cluster_id: String,
    /// The nodes that will form the cluster.
    pub initial_members: Vec<InitialMember>,
}

/// One of the initial members of a proposed cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The node's ID, name and address.
    pub node: NodeAddress,
    /// The number of proposals that the node had already accepted or rejected when this proposal was made.
    pub turn: u64,
}

impl Proposal {
    /// Returns true if the proposal is well-formed and safe to write to the identity file. Proposals come from other
    /// nodes, so they must be validated.
    pub fn is_sound(&self) -> bool {
        let is_text = |text: &str| {
            (1..=TEXT_BYTES_MAX).contains(&text.len()) && text.chars().all(|c| !c.is_whitespace() && !c.is_control())
        };
        let ids: BTreeSet<NodeId> = self.initial_members.iter().map(|member| member.node.id).collect();
        self.cluster_id.len() == 32
            && self.cluster_id.bytes().all(|digit| digit.is_ascii_hexdigit())
            && (1..=INITIAL_MEMBERS_MAX).contains(&self.initial_members.len())
            && ids.len() == self.initial_members.len()
            && !ids.contains(&0)
            && self.initial_members.iter().all(|member| is_text(&member.node.name) && is_text(&member.node.rpc_addr))
    }

    /// Returns the initial member with the given node ID, if any.
    pub fn initial_member(&self, node_id: NodeId) -> Option<&InitialMember> {
        self.initial_members.iter().find(|member| member.node.id == node_id)
    }

    /// Returns the number of initial members that make up a quorum.
    pub fn majority(&self) -> usize {
        majority(self.initial_members.len())
    }
}

/// A node's persistent state in the protocol for forming a new cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pledge {
    /// The number of proposals to form a cluster that this node has accepted or rejected.
    ///
    /// Each proposal states the count that it expects, and the node ignores the proposal if the count differs. The node
    /// therefore never decides on the same proposal twice.
    pub turn: u64,
    /// The proposal that the node has accepted, if any. After the cluster forms, the proposal is kept until Raft has
    /// stored the initial membership.
    pub promise: Option<Proposal>,
}

impl Pledge {
    /// Appends the bootstrap state to `text` in the format of the identity file.
    pub(super) fn encode(&self, text: &mut String) {
        // Writing to a `String` cannot fail.
        if self.turn > 0 {
            let _ = writeln!(text, "turn = {}", self.turn);
        }
        let Some(proposal) = &self.promise else { return };
        let _ = writeln!(text, "promise = {}", proposal.cluster_id);
        for InitialMember { node: NodeAddress { id, name, rpc_addr }, turn } in &proposal.initial_members {
            let _ = writeln!(text, "founder = {id} {turn} {name} {rpc_addr}");
        }
    }

    /// Parses the bootstrap state from the identity file. `values` returns all values of a given field. Returns `None`
    /// if a field is invalid.
    pub(super) fn decode<'a, I>(values: impl Fn(&'static str) -> I) -> Option<Self>
    where
        I: Iterator<Item = &'a str>,
    {
        let turn = values("turn").next().map_or(Some(0), |turn| turn.parse().ok())?;
        let Some(cluster_id) = values("promise").next() else { return Some(Self { turn, promise: None }) };
        let initial_members = values("founder").map(decode_initial_member).collect::<Option<Vec<_>>>()?;
        let proposal = Proposal { cluster_id: cluster_id.to_owned(), initial_members };
        // Reject an unfinished proposal that has a `without` line, because the other nodes may already have abandoned
        // it. An older release wrote this line when a member had lost its disk, just before giving up on the proposal.
        let is_given_up = values("without").next().is_some() && values("cluster-id").next().is_none();
        (proposal.is_sound() && !is_given_up).then_some(Self { turn, promise: Some(proposal) })
    }
}

fn decode_initial_member(line: &str) -> Option<InitialMember> {
    let mut parts = line.split(' ');
    let id = parts.next()?.parse().ok()?;
    let turn = parts.next()?.parse().ok()?;
    let node = NodeAddress { id, name: parts.next()?.to_owned(), rpc_addr: parts.next()?.to_owned() };
    parts.next().is_none().then_some(InitialMember { node, turn })
}
