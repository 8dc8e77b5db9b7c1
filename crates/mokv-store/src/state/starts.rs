//! Tracks the most recent start of each member, to detect a member that restarts from an old copy of its data. See
//! `mokv_raft::identity::incarnation`.

use std::collections::BTreeMap;

use mokv_base::types::{IncarnationHistory, NodeId, Start};
use mokv_proto::internal::{MemberStart, RecordStart};

use crate::hash;

/// The most recent process start of each cluster member. An entry is dropped when its member is removed, which keeps
/// the map small.
#[derive(Clone, Default)]
pub(crate) struct MemberStarts {
    by_node: BTreeMap<NodeId, Start>,
    hash: u128,
}

impl MemberStarts {
    /// Records that a member has started. Does nothing if this start is older than the one already recorded, or
    /// conflicts with it.
    pub(crate) fn record(&mut self, record: &RecordStart) {
        let Some(incarnations) = IncarnationHistory::from_parts(record.incarnation, record.numbers.clone()) else {
            return;
        };
        let known = self.get(record.node_id);
        if known.is_none_or(|known| incarnations.check_after(known).is_ok()) {
            self.insert(record.node_id, incarnations.start());
        }
    }

    /// Removes the entries of all nodes that are not in `members`.
    pub(crate) fn retain(&mut self, members: &[NodeId]) {
        let Self { by_node, hash } = self;
        by_node.retain(|node_id, start| {
            let is_member = members.contains(node_id);
            if !is_member {
                *hash = hash.wrapping_sub(hash::start(*node_id, start.incarnation, start.number));
            }
            is_member
        });
    }

    pub(crate) fn get(&self, node_id: NodeId) -> Option<Start> {
        self.by_node.get(&node_id).copied()
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash
    }

    /// Exports the record of each member's most recent start, for inclusion in a snapshot.
    pub(crate) fn export(&self) -> Vec<MemberStart> {
        let starts = self.by_node.iter();
        starts
            .map(|(id, start)| MemberStart { node_id: *id, incarnation: start.incarnation, number: start.number })
            .collect()
    }

    /// Loads the record of each member's most recent start from a snapshot.
    pub(crate) fn load(starts: &[MemberStart]) -> Self {
        let mut loaded = Self::default();
        for start in starts {
            loaded.insert(start.node_id, Start { incarnation: start.incarnation, number: start.number });
        }
        loaded
    }

    fn insert(&mut self, node_id: NodeId, start: Start) {
        if let Some(old) = self.by_node.insert(node_id, start) {
            self.hash = self.hash.wrapping_sub(hash::start(node_id, old.incarnation, old.number));
        }
        self.hash = self.hash.wrapping_add(hash::start(node_id, start.incarnation, start.number));
    }
}
