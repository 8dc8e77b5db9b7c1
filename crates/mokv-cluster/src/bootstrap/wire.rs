//! Converts the messages of the bootstrap protocol to and from protobuf.

use mokv_base::types::NodeAddress;
use mokv_proto::internal::form_request::Question as Asked;
use mokv_proto::internal::{self, Ask, FormRequest, FormResponse, Formed, MemberAddress};
use mokv_raft::identity::Origin;
use mokv_raft::identity::promise::{InitialMember, Proposal};

use super::core::{BootstrapRequest, BootstrapState};

pub(super) fn question_to_proto(question: BootstrapRequest) -> FormRequest {
    let question = match question {
        BootstrapRequest::Ask => Asked::Ask(Ask {}),
        BootstrapRequest::Promise(proposal) => Asked::Promise(proposal_to_proto(proposal)),
        BootstrapRequest::Formed { cluster_id, by } => Asked::Formed(Formed { cluster_id, by }),
    };
    FormRequest { question: Some(question) }
}

pub(super) fn question_from_proto(request: FormRequest) -> Option<BootstrapRequest> {
    Some(match request.question? {
        Asked::Ask(Ask {}) => BootstrapRequest::Ask,
        Asked::Promise(proposal) => BootstrapRequest::Promise(proposal_from_proto(proposal)),
        Asked::Formed(Formed { cluster_id, by }) => BootstrapRequest::Formed { cluster_id, by },
    })
}

fn proposal_to_proto(Proposal { cluster_id, initial_members }: Proposal) -> internal::Proposal {
    let initial_member = |InitialMember { node: NodeAddress { id: node_id, name, rpc_addr }, turn }| {
        internal::Founder { node_id, name, rpc_addr, turn }
    };
    internal::Proposal { cluster_id, founders: initial_members.into_iter().map(initial_member).collect() }
}

fn proposal_from_proto(internal::Proposal { cluster_id, founders }: internal::Proposal) -> Proposal {
    let initial_member = |internal::Founder { node_id: id, name, rpc_addr, turn }| InitialMember {
        node: NodeAddress { id, name, rpc_addr },
        turn,
    };
    Proposal { cluster_id, initial_members: founders.into_iter().map(initial_member).collect() }
}

fn address_to_proto(NodeAddress { id: node_id, name, rpc_addr }: NodeAddress) -> MemberAddress {
    MemberAddress { node_id, name, rpc_addr }
}

fn address_from_proto(MemberAddress { node_id: id, name, rpc_addr }: MemberAddress) -> NodeAddress {
    NodeAddress { id, name, rpc_addr }
}

pub(super) fn standing_to_proto(standing: BootstrapState) -> FormResponse {
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    FormResponse {
        node_id: standing.node.id,
        name: standing.node.name,
        rpc_addr: standing.node.rpc_addr,
        cluster_id: standing.cluster_id.unwrap_or_default(),
        turn: standing.turn,
        promised: standing.promised.unwrap_or_default(),
        expects: count(standing.expects),
        restores: standing.restores,
        fingerprint: standing.fingerprint,
        members: count(standing.members),
        taken: standing.is_taken,
        member_addresses: standing.addresses.into_iter().map(address_to_proto).collect(),
        origin: standing
            .origin
            .map(|Origin { source_cluster_id, has_grown }| internal::Origin { source_cluster_id, grown: has_grown }),
    }
}

pub(super) fn standing_from_proto(response: FormResponse) -> BootstrapState {
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    BootstrapState {
        node: NodeAddress { id: response.node_id, name: response.name, rpc_addr: response.rpc_addr },
        cluster_id: text(response.cluster_id),
        turn: response.turn,
        promised: text(response.promised),
        expects: response.expects as usize,
        restores: response.restores,
        fingerprint: response.fingerprint,
        members: response.members as usize,
        is_taken: response.taken,
        addresses: response.member_addresses.into_iter().map(address_from_proto).collect(),
        origin: response
            .origin
            .map(|internal::Origin { source_cluster_id, grown }| Origin { source_cluster_id, has_grown: grown }),
    }
}
