//! Implements etcd's membership service, `etcdserverpb.Cluster`.

use std::fmt::Display;

use mokv_proto::cluster::{Member as OurMember, Role};
use mokv_proto::etcd::etcdserverpb::cluster_server::Cluster;
use mokv_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    ResponseHeader,
};
use tonic::{Code, Request, Response, Status};

use super::{Etcd, error};
use crate::node::PlainClients;
use crate::rpc::cluster::check_address;
use crate::types::error::RequestError;

impl Etcd {
    fn members(&self) -> Vec<Member> {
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
                let scheme = if options.requires_tls && !options.is_standalone { "https" } else { "http" };
                let port = self.gossip_port_of(member.node_id).unwrap_or(own_port);
                format!("{scheme}://{}", with_port(peer_addr, port))
            }
        };
        Member {
            id: member.node_id,
            is_learner: member.role() != Role::Voter,
            // Omit the client URL of a member that has not started yet, so that clients do not try to connect to it.
            client_ur_ls: if member.name.is_empty() { Vec::new() } else { vec![url(&member.rpc_addr)] },
            name: member.name,
            peer_ur_ls: vec![peer_url],
        }
    }

    fn gossip_port_of(&self, node_id: u64) -> Option<u16> {
        let peers = self.node.membership().peers()?;
        let peer = peers.values().find(|peer| peer.tags.as_ref().is_some_and(|tags| tags.node_id == node_id))?;
        Some(peer.gossip_addr.port())
    }

    /// Returns the gRPC address of the member with this peer address. If that is a gossip address which no node has
    /// announced yet, assumes that the member uses the same gRPC port as this node.
    fn rpc_addr_of(&self, peer_addr: &str) -> String {
        let options = self.node.options();
        let (Some(_), Some((_, own_port))) = (options.etcd_peer_port, options.rpc_addr.rsplit_once(':')) else {
            return peer_addr.to_owned();
        };
        let peers = self.node.membership().peers().unwrap_or_default();
        let mut known =
            peers.values().filter_map(|peer| Some((&peer.tags.as_ref()?.rpc_addr, peer.gossip_addr.port())));
        let found = known.find(|(rpc_addr, port)| with_port(rpc_addr, port) == peer_addr);
        found.map_or_else(|| with_port(peer_addr, own_port), |(rpc_addr, _)| rpc_addr.clone())
    }

    /// Returns the header for membership responses, in which the revision is always 0.
    fn member_header(&self) -> Option<ResponseHeader> {
        Some(self.header(0))
    }
}

/// Replaces the port of a `host:port` address.
fn with_port(address: &str, port: impl Display) -> String {
    format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}

fn invalid_urls() -> Status {
    error::invalid("given member URLs are invalid")
}

/// Extracts `host:port` from an HTTP or HTTPS URL. Returns `None` if the URL lacks a port or has other components, such
/// as a path.
fn address_of(url: &str) -> Option<&str> {
    let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"))?;
    let address = address.strip_suffix('/').unwrap_or(address);
    check_address(address).is_ok().then_some(address)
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
        Ok(Response::new(MemberListResponse { header: self.member_header(), members: self.members() }))
    }

    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let deadline = self.gate(&request).deadline();
        let MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let url = peer_ur_ls.first().ok_or_else(invalid_urls)?;
        // Also accept an address without a scheme, for compatibility with release `52e01bc`.
        let address = self.rpc_addr_of(address_of(url).unwrap_or(url));
        self.node.check_takes_peers().map_err(failed)?;
        let membership = self.node.membership();
        let is_taken = |members: Vec<OurMember>| members.iter().any(|member| member.rpc_addr == address);
        let taken = || error::refused("Peer URLs already exists");
        if is_taken(membership.members()) {
            return Err(taken());
        }
        let added = match membership.add_member(address.clone(), is_learner, deadline).await {
            // The new node is not running yet, so register its address and let it join later. Fail if the address is
            // already registered.
            Err(RequestError::Unavailable { .. }) if is_taken(membership.members_and_expected()) => return Err(taken()),
            Err(RequestError::Unavailable { .. }) => {
                address_of(url).ok_or_else(invalid_urls)?;
                membership.expect_member(address, deadline).await
            }
            added => added,
        };
        // Echo the request's `is_learner` flag. Internally, every new member is a learner until its node starts.
        // Reporting that would make `etcdctl` print "added as learner" even when the user added a voter.
        let member = Some(Member { is_learner, ..self.member(added.map_err(failed)?) });
        Ok(Response::new(MemberAddResponse { header: self.member_header(), member, members: self.members() }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let deadline = self.gate(&request).deadline();
        let member = request.into_inner().id.to_string();
        let removed = self.node.membership().remove_member(&member, false, deadline).await;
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
        match self.members().into_iter().find(|member| member.id == id) {
            Some(member) if !member.is_learner => return Err(error::refused("can only promote a learner member")),
            Some(member) if member.name.is_empty() => {
                return Err(error::refused("can only promote a learner member which is in sync with leader"));
            }
            _ => {}
        }
        let member = id.to_string();
        self.node.membership().promote_member(&member, deadline).await.map_err(failed)?;
        Ok(Response::new(MemberPromoteResponse { header: self.member_header(), members: self.members() }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let deadline = self.gate(&request).deadline();
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let address = peer_ur_ls.first().and_then(|url| address_of(url)).ok_or_else(invalid_urls)?;
        self.node.membership().move_member(id, self.rpc_addr_of(address), deadline).await.map_err(failed)?;
        Ok(Response::new(MemberUpdateResponse { header: self.member_header(), members: self.members() }))
    }
}
