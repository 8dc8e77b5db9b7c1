//! Describes the members for the cluster API.

use mokv_base::types::error::RequestError;
use mokv_base::types::units;
use mokv_proto::cluster;
use mokv_raft::Member;
use mokv_raft::types::NodeId;

use super::membership::Membership;
use super::no_member_any_more;
use crate::discovery::{NodeRole, PeerState};

impl Membership {
    /// Returns the cluster members, sorted by name.
    pub fn members(&self) -> Vec<cluster::Member> {
        self.views_of(self.raft.members())
    }

    /// Returns all members, including unnamed placeholders for nodes that have not started yet.
    pub fn members_and_expected(&self) -> Vec<cluster::Member> {
        self.views_of(self.raft.membership().members)
    }

    fn views_of(&self, members: Vec<Member>) -> Vec<cluster::Member> {
        let mut members: Vec<cluster::Member> = members.iter().map(|member| self.view_of(member)).collect();
        members.sort_by(|a, b| (&a.name, a.node_id).cmp(&(&b.name, b.node_id)));
        members
    }

    pub(super) fn view_of(&self, member: &Member) -> cluster::Member {
        let leader = self.raft.leadership().borrow().leader.as_ref().map(|(id, _)| *id);
        let role = if member.is_voter { cluster::Role::Voter } else { cluster::Role::Learner };
        let NodeRole { zone, never_votes, .. } = self.role_of(member.node_id);
        cluster::Member {
            zone: zone.unwrap_or_default(),
            never_votes,
            node_id: member.node_id,
            name: member.info.name.clone(),
            rpc_addr: self.raft.membership().client_addr_of(member),
            role: role.into(),
            is_leader: leader == Some(member.node_id),
            lag: member.lag,
            last_heard_ms: member.last_heard.map(units::millis),
            gossip: peer_state_to_proto(self.gossip_of(member.node_id)).into(),
            next_rpc_addr: member.info.next_rpc_addr.clone(),
        }
    }

    pub(crate) fn view(&self, node_id: NodeId) -> Result<cluster::Member, RequestError> {
        let found = self.members_and_expected().into_iter().find(|member| member.node_id == node_id);
        found.ok_or_else(|| no_member_any_more(node_id))
    }
}

/// Converts a peer's gossip state to its protobuf representation.
pub fn peer_state_to_proto(state: Option<PeerState>) -> cluster::PeerState {
    match state {
        None => cluster::PeerState::Unknown,
        Some(PeerState::Alive) => cluster::PeerState::Alive,
        Some(PeerState::Leaving) => cluster::PeerState::Leaving,
        Some(PeerState::Left) => cluster::PeerState::Left,
        Some(PeerState::Failed) => cluster::PeerState::Failed,
    }
}
