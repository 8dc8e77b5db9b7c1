//! Implements etcd's membership service, `etcdserverpb.Cluster`.
//!
//! Under etcd's flags, the leader applies etcd's rules. Otherwise each call becomes one of mökv's own changes.

use std::fmt::Display;

use itertools::Itertools;
use mokv_proto::cluster::{Member as OurMember, Role};
use mokv_proto::etcd::etcdserverpb::cluster_server::Cluster;
use mokv_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    ResponseHeader,
};
use mokv_proto::internal::EarlyChange;
use mokv_proto::internal::etcd_change::Kind;
use std::net::SocketAddr;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{Etcd, error};
use crate::cluster::members::etcd::not_in_sync;
use crate::cluster::members::needs_peer_url;
use crate::node::PlainClients;
use crate::raft;
use crate::rpc::cluster::address_of;
use crate::types::error::RequestError;
use crate::types::url::Url;

/// Maximum number of peer URLs of one member.
const URLS_MAX: usize = 64;

impl Etcd {
    pub(super) fn members(&self) -> Vec<Member> {
        let members = self.node.raft().membership();
        if self.node.membership().has_etcd_rules(&members) {
            return members.members.iter().map(labelled).sorted_by_key(|member| member.id).collect();
        }
        self.node.membership().members_and_expected().into_iter().map(|member| self.member(member)).collect()
    }

    fn member(&self, member: OurMember) -> Member {
        // Advertise the correct scheme, because etcd clients replace their configured endpoints with these URLs.
        let options = self.node.options();
        let scheme = if options.requires_tls && options.clients.plain != PlainClients::All { "https" } else { "http" };
        let url = |address: &str| format!("{scheme}://{address}");
        let will_move = !member.next_rpc_addr.is_empty();
        let peer_addr = if will_move { &member.next_rpc_addr } else { &member.rpc_addr };
        let peer_url = match options.etcd_peer_port {
            None => url(peer_addr),
            Some(own_port) => {
                let has_peer_tls = options.etcd.as_ref().map_or(options.requires_tls, |etcd| etcd.has_peer_certificate);
                let scheme = if has_peer_tls && !options.is_standalone { "https" } else { "http" };
                format!("{scheme}://{}", self.peer_addr_of(member.node_id, peer_addr, own_port))
            }
        };
        let own_flags = options.etcd.as_ref().filter(|_| member.node_id == self.node.node_id() && !will_move);
        Member {
            id: member.node_id,
            is_learner: member.role() != Role::Voter,
            // Omit the client URL of a member that has not started yet, so that clients do not try to connect to it.
            client_ur_ls: if member.name.is_empty() { Vec::new() } else { vec![url(&member.rpc_addr)] },
            name: member.name,
            peer_ur_ls: own_flags.map_or_else(|| vec![peer_url], |etcd| etcd.peer_urls.clone()),
        }
    }

    /// Returns the peer address of the member whose gRPC address is `rpc_addr`. Uses `own_port` if gossip does not know
    /// the member.
    fn peer_addr_of(&self, node_id: u64, rpc_addr: &str, own_port: u16) -> String {
        let peers = self.node.membership().peers().unwrap_or_default();
        let mut known = peers.values().filter_map(|peer| Some((peer.tags.as_ref()?, peer.gossip_addr)));
        match known.find(|(tags, _)| tags.node_id == node_id) {
            // Prefer the gossip IP address to the client IP address, because peers may use a separate network.
            Some((tags, gossip_addr)) if tags.rpc_addr == rpc_addr && rpc_addr.parse::<SocketAddr>().is_ok() => {
                gossip_addr.to_string()
            }
            Some((_, gossip_addr)) => with_port(rpc_addr, gossip_addr.port()),
            None => with_port(rpc_addr, own_port),
        }
    }

    /// Returns the gRPC address of the member with this peer address. If that is a gossip address which no node has
    /// announced yet, assumes that the member uses the same gRPC port as this node.
    fn rpc_addr_of(&self, peer_addr: &str) -> String {
        let options = self.node.options();
        let (Some(_), Some((_, own_port))) = (options.etcd_peer_port, options.rpc_addr.rsplit_once(':')) else {
            return peer_addr.to_owned();
        };
        let peers = self.node.membership().peers().unwrap_or_default();
        let mut known = peers.values().filter_map(|peer| Some((&peer.tags.as_ref()?.rpc_addr, peer.gossip_addr)));
        let found =
            known.find(|(rpc_addr, at)| with_port(rpc_addr, at.port()) == peer_addr || at.to_string() == peer_addr);
        found.map_or_else(|| with_port(peer_addr, own_port), |(rpc_addr, _)| rpc_addr.clone())
    }

    /// Refuses a free peer address that the log of release `17572ca` cannot store, because it maps to the gRPC address of
    /// a member other than `id`.
    fn check_host_is_free(&self, id: u64, peer_addr: &str) -> Result<(), Status> {
        let rpc_addr = self.rpc_addr_of(peer_addr);
        let mut members = self.node.membership().members_and_expected().into_iter();
        let Some(other) = members.find(|other| other.node_id != id && other.rpc_addr == rpc_addr) else {
            return Ok(());
        };
        let is_duplicate = self.member(other).peer_ur_ls.iter().any(|url| address_of(url) == Some(peer_addr));
        if is_duplicate || self.node.options().etcd.is_none() {
            return Ok(());
        }
        Err(error::refused(
            "another member is on this host: finish the upgrade of all members, then repeat the request",
        ))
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

    /// Returns the member list including `added`, which may not be in this node's log yet. etcdctl prints the new member's
    /// `--initial-cluster` from this list.
    fn members_with(&self, added: Member) -> Vec<Member> {
        let mut members = self.members();
        match members.iter_mut().find(|member| member.id == added.id) {
            Some(listed) => listed.peer_ur_ls = added.peer_ur_ls,
            None => members.insert(members.partition_point(|member| member.id < added.id), added),
        }
        members
    }

    /// Builds the record of a request that arrives during an upgrade.
    fn early_change(&self, kind: Kind, node_id: u64, rpc_addr: &str, urls: &[String]) -> Result<EarlyChange, Status> {
        let options = self.node.options();
        let peer_urls = if options.etcd.is_some() && kind != Kind::Promote { peer_urls(urls)? } else { Vec::new() };
        let time_ms = u64::try_from(options.wall_clock.now().as_millis()).unwrap_or(u64::MAX);
        Ok(EarlyChange {
            kind: kind.into(),
            node_id,
            rpc_addr: rpc_addr.to_owned(),
            peer_urls,
            time_ms,
            is_confirmed: false,
        })
    }

    /// Returns the header for membership responses, in which the revision is always 0.
    fn member_header(&self) -> Option<ResponseHeader> {
        Some(self.header(0))
    }
}

/// Converts a Raft member and its etcd label to etcd's `Member` message.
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

/// Replaces the port of a `host:port` address.
fn with_port(address: &str, port: impl Display) -> String {
    format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}

fn invalid_urls() -> Status {
    error::invalid("given member URLs are invalid")
}

fn failed(failure: RequestError) -> Status {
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
        let url = peer_ur_ls.first().ok_or_else(invalid_urls)?;
        // Also accept an address without a scheme, for compatibility with release `52e01bc`.
        let peer_addr = address_of(url).unwrap_or(url);
        self.check_host_is_free(0, peer_addr)?;
        let address = self.rpc_addr_of(peer_addr);
        let membership = self.node.membership();
        let is_taken = |members: Vec<OurMember>| members.iter().any(|member| member.rpc_addr == address);
        let taken = || error::refused("Peer URLs already exists");
        if is_taken(membership.members()) {
            return Err(taken());
        }
        let added = match membership.add_member(address.clone(), is_learner, deadline).await {
            Err(RequestError::Unavailable { .. }) if is_taken(membership.members_and_expected()) => return Err(taken()),
            // The new node is not running yet, so register its address and let it join later.
            Err(RequestError::Unavailable { .. }) => {
                address_of(url).ok_or_else(invalid_urls)?;
                let kind = if is_learner { Kind::AddLearner } else { Kind::Add };
                let change = self.early_change(kind, 0, &address, &peer_ur_ls)?;
                match membership
                    .change_early(change, deadline, membership.expect_member(address.clone(), deadline))
                    .await
                {
                    Err(refusal @ RequestError::Refused(_)) if refusal != needs_peer_url() => return Err(taken()),
                    added => added,
                }
            }
            added => added,
        };
        if added.as_ref().is_err_and(|failure| self.failed_by_switch(failure)) {
            return self.add_by_etcd_rules(&peer_ur_ls, is_learner, deadline).await;
        }
        let mut member = self.member(added.map_err(failed)?);
        if membership.etcd_mode().is_some() && member.name.is_empty() {
            member.peer_ur_ls = peer_urls(&peer_ur_ls)?;
        }
        let (header, members) = (self.member_header(), self.members_with(member.clone()));
        // Echo the request's `is_learner` flag. Internally, every new member is a learner until its node starts.
        // Reporting that would make `etcdctl` print "added as learner" even when the user added a voter.
        Ok(Response::new(MemberAddResponse { header, member: Some(Member { is_learner, ..member }), members }))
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
        let deadline = self.gate(&request).deadline();
        let MemberPromoteRequest { id } = request.into_inner();
        if self.await_labels().await {
            self.change_member(Kind::Promote, id, Vec::new(), deadline).await?;
            return Ok(Response::new(MemberPromoteResponse { header: self.member_header(), members: self.members() }));
        }
        match self.members().into_iter().find(|member| member.id == id) {
            Some(member) if !member.is_learner => return Err(error::refused("can only promote a learner member")),
            Some(member) if member.name.is_empty() => {
                return Err(failed(not_in_sync()));
            }
            _ => {}
        }
        let member = id.to_string();
        let (membership, change) = (self.node.membership(), self.early_change(Kind::Promote, id, "", &[])?);
        membership
            .change_early(change, deadline, membership.promote_member(&member, deadline))
            .await
            .map_err(failed)?;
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
            let address = peer_ur_ls.first().and_then(|url| address_of(url)).ok_or_else(invalid_urls)?;
            self.check_host_is_free(id, address)?;
            let (membership, address) = (self.node.membership(), self.rpc_addr_of(address));
            let change = self.early_change(Kind::Update, id, &address, &peer_ur_ls)?;
            match membership.change_early(change, deadline, membership.move_member(id, address, deadline)).await {
                Err(failure) if self.failed_by_switch(&failure) => {
                    self.change_member(Kind::Update, id, peer_urls(&peer_ur_ls)?, deadline).await?;
                }
                moved => drop(moved.map_err(failed)?),
            }
        }
        Ok(Response::new(MemberUpdateResponse { header: self.member_header(), members: self.members() }))
    }
}
