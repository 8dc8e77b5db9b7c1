//! Implements etcd's membership service, `etcdserverpb.Cluster`.
//!
//! Under etcd's flags, the leader applies etcd's rules. Otherwise each call becomes one of mökv's own changes.

use itertools::Itertools;
use mokv_base::types::error::RequestError;
use mokv_base::types::url::Url;
use mokv_cluster::members::etcd::not_in_sync;
use mokv_proto::etcd::etcdserverpb::cluster_server::Cluster;
use mokv_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    ResponseHeader,
};
use mokv_proto::internal::etcd_change::Kind;
use mokv_raft as raft;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{Etcd, error};
use crate::cluster::address_of;

/// Maximum number of peer URLs of one member.
const URLS_MAX: usize = 64;

impl Etcd {
    pub(super) fn members(&self) -> Vec<Member> {
        if self.node.options().etcd.is_some() {
            let members = self.node.raft().membership().members;
            return members.iter().map(labelled).sorted_by_key(|member| member.id).collect();
        }
        self.node.membership().members_and_expected().into_iter().map(|member| self.member(member)).collect()
    }

    async fn add_by_etcd_rules(
        &self,
        urls: &[String],
        is_learner: bool,
        deadline: Instant,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let (id, peer_ur_ls) = (self.node.membership().new_member_id(), peer_urls(urls)?);
        let kind = if is_learner { Kind::AddLearner } else { Kind::Add };
        self.change_member(kind, id, peer_ur_ls.clone(), deadline).await?;
        let member = Member { id, peer_ur_ls, is_learner, ..Member::default() };
        let members = self.members_with(member.clone());
        Ok(Response::new(MemberAddResponse { header: self.member_header(), member: Some(member), members }))
    }

    /// Refuses to promote a voter, or a member that has not started.
    fn check_promotable(&self, id: u64) -> Result<(), Status> {
        match self.members().into_iter().find(|member| member.id == id) {
            Some(member) if !member.is_learner => Err(error::refused("can only promote a learner member")),
            Some(member) if member.name.is_empty() => Err(failed(not_in_sync())),
            _ => Ok(()),
        }
    }

    /// Returns the member list, and makes sure that it contains `added`. This node's log may not have the new member
    /// yet, but etcdctl needs it in the list to print its `--initial-cluster`.
    pub(super) fn members_with(&self, added: Member) -> Vec<Member> {
        let mut members = self.members();
        match members.iter_mut().find(|member| member.id == added.id) {
            Some(listed) => listed.peer_ur_ls = added.peer_ur_ls,
            None => members.insert(members.partition_point(|member| member.id < added.id), added),
        }
        members
    }

    /// Returns the header for membership responses, in which the revision is always 0.
    pub(super) fn member_header(&self) -> Option<ResponseHeader> {
        Some(self.header(0))
    }
}

/// Converts a Raft member and its `EtcdLabel` to etcd's `Member` message.
fn labelled(member: &raft::Member) -> Member {
    let clients = member.info.etcd.as_ref().and_then(|label| label.clients.as_ref());
    Member {
        id: member.member_id(),
        name: member.info.name.clone(),
        peer_ur_ls: member.info.peer_urls().to_vec(),
        client_ur_ls: clients.map(|clients| clients.urls.clone()).unwrap_or_default(),
        is_learner: member.is_etcd_learner(),
    }
}

/// Checks the peer URLs of a request, and returns them sorted.
fn peer_urls(given: &[String]) -> Result<Vec<String>, Status> {
    let parse = |url: &String| address_of(url.trim()).and_then(|_| url.trim().parse().ok());
    let urls: Option<Vec<Url>> = given.iter().map(parse).collect();
    urls.filter(|urls| (1..=URLS_MAX).contains(&urls.len())).map(|urls| Url::sorted(&urls)).ok_or_else(invalid_urls)
}

pub(super) fn invalid_urls() -> Status {
    error::invalid("given member URLs are invalid")
}

pub(super) fn failed(failure: RequestError) -> Status {
    match failure {
        RequestError::NotFound(_) => error::error(Code::NotFound, "member not found"),
        failure => failure.into(),
    }
}

#[tonic::async_trait]
impl Cluster for Etcd {
    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        if request.get_ref().linearizable {
            self.gate(&request).latest_members().await?;
        }
        self.await_labels().await;
        Ok(Response::new(MemberListResponse { header: self.member_header(), members: self.members() }))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let deadline = self.gate(&request).deadline();
        let MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        self.node.check_takes_peers().map_err(failed)?;
        if self.await_labels().await {
            return self.add_by_etcd_rules(&peer_ur_ls, is_learner, deadline).await;
        }
        self.add_by_address(&peer_ur_ls, is_learner, deadline).await
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let deadline = self.gate(&request).deadline();
        let MemberRemoveRequest { id } = request.into_inner();
        if self.await_labels().await {
            let header = self.member_header();
            self.change_member(Kind::Remove, id, Vec::new(), deadline).await?;
            let members = self.members().into_iter().filter(|member| member.id != id).collect();
            return Ok(Response::new(MemberRemoveResponse { header, members }));
        }
        let removed = self.node.membership().remove_member(&id.to_string(), false, deadline).await;
        removed.map_err(|failure| match failure {
            RequestError::Refused(_) if self.members().len() == 1 => {
                error::refused("re-configuration failed due to not enough started members")
            }
            RequestError::Refused(_) => error::error(Code::Unavailable, "unhealthy cluster"),
            failure => failed(failure),
        })?;
        Ok(Response::new(MemberRemoveResponse { header: self.member_header(), members: self.members() }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let gate = self.gate(&request);
        let deadline = gate.deadline();
        let MemberPromoteRequest { id } = request.into_inner();
        if self.await_labels().await {
            self.change_member(Kind::Promote, id, Vec::new(), deadline).await?;
            return Ok(Response::new(MemberPromoteResponse { header: self.member_header(), members: self.members() }));
        }
        if self.check_promotable(id).is_err() {
            // This node's list may be outdated.
            gate.latest_members().await?;
            self.check_promotable(id)?;
        }
        self.node.membership().promote_member(&id.to_string(), deadline).await.map_err(failed)?;
        Ok(Response::new(MemberPromoteResponse { header: self.member_header(), members: self.members() }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let deadline = self.gate(&request).deadline();
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        if self.await_labels().await {
            self.change_member(Kind::Update, id, peer_urls(&peer_ur_ls)?, deadline).await?;
        } else {
            self.update_by_address(id, &peer_ur_ls, deadline).await?;
        }
        Ok(Response::new(MemberUpdateResponse { header: self.member_header(), members: self.members() }))
    }
}
