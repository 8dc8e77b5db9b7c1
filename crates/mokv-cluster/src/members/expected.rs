//! Supports etcd-style workflows that register a member's address before the node starts or moves there.
//!
//! A member added in advance is a placeholder: an unnamed learner that never counts towards quorum. When a node starts
//! at its address, the node joins with its own ID and the placeholder is removed.

use mokv_base::types::error::RequestError;
use mokv_proto::cluster;
use mokv_proto::internal::ExpectMember;
use mokv_proto::internal::admin_request::Change;
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{Members, MembersChange};
use rand::RngExt;
use tokio::time::Instant;

use crate::members::Step;
use crate::members::membership::Membership;

impl Membership {
    /// Adds a placeholder member for a node that will start at `rpc_addr`.
    ///
    /// # Errors
    ///
    /// Fails if a member already has this address. See [`RequestError`] for other errors.
    pub async fn expect_member(&self, rpc_addr: String, deadline: Instant) -> Result<cluster::Member, RequestError> {
        self.change(Change::Expect(ExpectMember { rpc_addr, node_id: 0 }), deadline).await
    }

    /// Changes a member's address.
    ///
    /// If the member is still reachable at its old address, the new one is only recorded as pending. The member
    /// announces the new address itself when it restarts there.
    ///
    /// # Errors
    ///
    /// Fails if another member already has this address. See [`RequestError`] for other errors.
    pub async fn move_member(
        &self,
        node_id: NodeId,
        rpc_addr: String,
        deadline: Instant,
    ) -> Result<cluster::Member, RequestError> {
        self.change(Change::Expect(ExpectMember { rpc_addr, node_id }), deadline).await
    }

    pub(crate) async fn expect(&self, request: ExpectMember) -> Result<cluster::Member, RequestError> {
        match request.node_id {
            0 => self.expect_new(request.rpc_addr).await,
            node_id => self.expect_elsewhere(node_id, request.rpc_addr).await,
        }
    }

    async fn expect_new(&self, rpc_addr: String) -> Result<cluster::Member, RequestError> {
        let node_id = self.tasks.rng().random_range(1..=NodeId::MAX);
        let info = MemberInfo::new(String::new(), rpc_addr);
        let add = |members: &Members| {
            check_free(members, node_id, &info.rpc_addr)?;
            Ok(match members.get(node_id) {
                Some(_) => Step::Done,
                None => Step::Change(MembersChange::AddLearner(node_id, info.clone())),
            })
        };
        self.change_settled(add).await?;
        self.view(node_id)
    }

    async fn expect_elsewhere(&self, node_id: NodeId, rpc_addr: String) -> Result<cluster::Member, RequestError> {
        let is_there = self.identify(&rpc_addr).await.is_ok_and(|node| node.node_id == node_id);
        let set = |members: &Members| {
            let member = members
                .get(node_id)
                .ok_or_else(|| RequestError::NotFound(format!("no member has the id {node_id}")))?;
            check_free(members, node_id, &rpc_addr)?;
            let present = &member.info;
            let stays = !is_there && self.is_reachable(member);
            let info = match stays && present.rpc_addr != rpc_addr {
                true => MemberInfo { next_rpc_addr: rpc_addr.clone(), ..present.clone() },
                false => MemberInfo::new(present.name.clone(), rpc_addr.clone()),
            };
            Ok(if info == *present { Step::Done } else { Step::Change(MembersChange::SetInfo(node_id, info)) })
        };
        self.change_settled(set).await?;
        self.view(node_id)
    }

    /// Removes any placeholder members for `rpc_addr` after the real node has joined.
    pub(crate) async fn forget_expected(&self, rpc_addr: &str) -> Result<(), RequestError> {
        let remove = |members: &Members| {
            let mut expected = members.members.iter().filter(|member| !member.has_started());
            Ok(match expected.find(|member| member.info.rpc_addr == rpc_addr) {
                Some(member) => Step::Change(MembersChange::RemoveLearner(member.node_id)),
                None => Step::Done,
            })
        };
        self.change_settled(remove).await.map(drop)
    }
}

fn check_free(members: &Members, node_id: NodeId, rpc_addr: &str) -> Result<(), RequestError> {
    let mut others = members.members.iter().filter(|member| member.node_id != node_id);
    match others.find(|member| member.info.rpc_addr == rpc_addr) {
        Some(member) => {
            Err(RequestError::Refused(format!("member {} already has the address {rpc_addr}", member.node_id)))
        }
        None => Ok(()),
    }
}
