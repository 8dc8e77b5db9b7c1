//! Translates between etcd's peer URLs and members' gRPC addresses. A cluster that finds its members through gossip
//! stores only their gRPC addresses.
//!
//! A cluster started with `mokv serve` always needs this translation. A cluster started with `mokv etcd` needs it only
//! during an upgrade from release `17572ca`.

use std::fmt::Display;
use std::net::SocketAddr;

use mokv_proto::cluster::{Member as OurMember, Role};
use mokv_proto::etcd::etcdserverpb::{Member, MemberAddResponse};
use mokv_proto::internal::EarlyChange;
use mokv_proto::internal::etcd_change::Kind;
use tokio::time::Instant;
use tonic::{Response, Status};

use super::cluster::{failed, invalid_urls, peer_urls};
use super::{Etcd, error};
use crate::cluster::members::needs_peer_url;
use crate::node::PlainClients;
use crate::rpc::cluster::address_of;
use crate::types::error::RequestError;
use crate::types::units::millis;

impl Etcd {
    pub(super) async fn add_by_address(
        &self,
        urls: &[String],
        is_learner: bool,
        deadline: Instant,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let url = urls.first().ok_or_else(invalid_urls)?;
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
                let change = self.early_change(kind, 0, &address, urls)?;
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
            return self.add_by_etcd_rules(urls, is_learner, deadline).await;
        }
        let mut member = self.member(added.map_err(failed)?);
        if membership.etcd_mode().is_some() && member.name.is_empty() {
            member.peer_ur_ls = peer_urls(urls)?;
        }
        let (header, members) = (self.member_header(), self.members_with(member.clone()));
        // Echo the request's `is_learner` flag. Internally, every new member is a learner until its node starts.
        // Reporting that would make `etcdctl` print "added as learner" even when the user added a voter.
        Ok(Response::new(MemberAddResponse { header, member: Some(Member { is_learner, ..member }), members }))
    }

    pub(super) async fn update_by_address(&self, id: u64, urls: &[String], deadline: Instant) -> Result<(), Status> {
        let address = urls.first().and_then(|url| address_of(url)).ok_or_else(invalid_urls)?;
        self.check_host_is_free(id, address)?;
        let (membership, address) = (self.node.membership(), self.rpc_addr_of(address));
        let change = self.early_change(Kind::Update, id, &address, urls)?;
        match membership.change_early(change, deadline, membership.move_member(id, address, deadline)).await {
            Err(failure) if self.failed_by_switch(&failure) => {
                self.change_member(Kind::Update, id, peer_urls(urls)?, deadline).await
            }
            moved => moved.map(drop).map_err(failed),
        }
    }

    pub(super) fn member(&self, member: OurMember) -> Member {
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

    /// Fails if `peer_addr` would put the member `id` on the same host as another member, with a different peer port.
    /// Both members would get the same gRPC address, which the log format of release `17572ca` cannot store.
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

    /// Builds the record of a membership change that is requested during an upgrade. The record holds the details that
    /// the old release's log format cannot store, such as the peer URLs.
    pub(super) fn early_change(
        &self,
        kind: Kind,
        node_id: u64,
        rpc_addr: &str,
        urls: &[String],
    ) -> Result<EarlyChange, Status> {
        let options = self.node.options();
        let peer_urls = if options.etcd.is_some() && kind != Kind::Promote { peer_urls(urls)? } else { Vec::new() };
        let time_ms = millis(options.wall_clock.now());
        Ok(EarlyChange {
            kind: kind.into(),
            node_id,
            rpc_addr: rpc_addr.to_owned(),
            peer_urls,
            time_ms,
            is_confirmed: false,
        })
    }
}

/// Replaces the port of a `host:port` address.
fn with_port(address: &str, port: impl Display) -> String {
    format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host))
}
