//! Translates between etcd's peer URLs and members' gRPC addresses. A cluster that finds its members through gossip
//! stores only their gRPC addresses.

use std::fmt::Display;
use std::net::SocketAddr;

use mokv_base::types::error::RequestError;
use mokv_node::PlainClients;
use mokv_proto::cluster::{Member as OurMember, Role};
use mokv_proto::etcd::etcdserverpb::{Member, MemberAddResponse};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::cluster::{failed, invalid_urls};
use super::{Etcd, error};
use crate::cluster::address_of;

impl Etcd {
    pub(super) async fn add_by_address(
        &self,
        urls: &[String],
        is_learner: bool,
        deadline: Instant,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let url = urls.first().ok_or_else(invalid_urls)?;
        // A running node may also be named by its gRPC address, without a scheme.
        let peer_addr = address_of(url).unwrap_or(url);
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
                match membership.expect_member(address.clone(), deadline).await {
                    Err(RequestError::Refused(_)) => return Err(taken()),
                    added => added,
                }
            }
            added => added,
        };
        let member = self.member(added.map_err(failed)?);
        let (header, members) = (self.member_header(), self.members_with(member.clone()));
        // Echo the request's `is_learner` flag. Internally, every new member is a learner until its node starts.
        // Reporting that would make `etcdctl` print "added as learner" even when the user added a voter.
        Ok(Response::new(MemberAddResponse { header, member: Some(Member { is_learner, ..member }), members }))
    }

    pub(super) async fn update_by_address(&self, id: u64, urls: &[String], deadline: Instant) -> Result<(), Status> {
        let address = urls.first().and_then(|url| address_of(url)).ok_or_else(invalid_urls)?;
        self.node.membership().move_member(id, self.rpc_addr_of(address), deadline).await.map(drop).map_err(failed)
    }

    pub(super) fn member(&self, member: OurMember) -> Member {
        // Advertise the correct scheme, because etcd clients replace their configured endpoints with these URLs.
        let options = self.node.options();
        let scheme = if options.requires_tls && options.clients.plain != PlainClients::All { "https" } else { "http" };
        let url = |address: &str| format!("{scheme}://{address}");
        let peer_addr = if member.next_rpc_addr.is_empty() { &member.rpc_addr } else { &member.next_rpc_addr };
        let peer_url = match options.etcd_peer_port {
            None => url(peer_addr),
            Some(own_port) => {
                let scheme = if options.requires_tls && !options.is_standalone { "https" } else { "http" };
                format!("{scheme}://{}", self.peer_addr_of(member.node_id, peer_addr, own_port))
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

    /// Returns the `host:port` to show in the peer URL of the member `node_id`. If gossip does not know the member,
    /// combines the host of its gRPC address, `rpc_addr`, with this node's peer port, `own_port`.
    fn peer_addr_of(&self, node_id: u64, rpc_addr: &str, own_port: u16) -> String {
        let peers = self.node.membership().peers().unwrap_or_default();
        let mut known = peers.values().filter_map(|peer| Some((peer.tags.as_ref()?, peer.gossip_addr)));
        match known.find(|(tags, _)| tags.node_id == node_id) {
            // Use the member's gossip IP address rather than its gRPC IP address, because nodes and clients may be on
            // separate networks.
            Some((tags, gossip_addr)) if tags.rpc_addr == rpc_addr && rpc_addr.parse::<SocketAddr>().is_ok() => {
                gossip_addr.to_string()
            }
            Some((_, gossip_addr)) => with_port(rpc_addr, gossip_addr.port()),
            None => with_port(rpc_addr, own_port),
        }
    }

    /// Returns the gRPC address of the member whose peer address is `peer_addr`. If gossip knows no such member,
    /// assumes that it uses the same gRPC port as this node.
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
}

/// Replaces the port of a `host:port` address.
fn with_port(address: &str, port: impl Display) -> String {
    format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}
