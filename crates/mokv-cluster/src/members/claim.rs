//! Sends `Claim` requests. A claim tells a node that its address belongs to a member of an existing cluster.
//!
//! Claims prevent a second cluster. A first member often knows no other: it has only `--bootstrap`, or lists only itself
//! in `--initial-cluster`. If it lost its data directory, it would form a new cluster and serve an empty store. So a
//! cluster keeps sending claims to its missing members. A node that gets a claim serves no cluster of its own (see
//! `bootstrap/joining.rs`, and `bootstrap/listed.rs` for etcd's flags).

use std::collections::BTreeSet;
use std::time::Duration;

use mokv_base::types::NodeId;
use mokv_proto::internal::ClaimRequest;
use mokv_raft::peer::RpcTarget;
use mokv_raft::{Member, Members};
use tokio::time::{Instant, sleep, timeout};

use crate::discovery::{PeerState, Peers};
use crate::etcd_mode::EtcdMode;
use crate::members::membership::Membership;
use crate::timing::TICK;

/// Timeout for one claim.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A member counts as missing if it has not answered for this many heartbeat intervals.
const MISSED_HEARTBEATS: u32 = 3;

/// Periodically sends a `Claim` request to each member that is not responding.
pub async fn run(membership: Membership) {
    let Membership { raft, etcd, .. } = &membership;
    let heard_within = MISSED_HEARTBEATS * raft.heartbeat_interval();
    loop {
        sleep(TICK).await;
        // Normally the leader sends the claims. Followers send them while the leader is missing.
        let hears_leader = raft.leader_contact().last().is_some_and(|last| last.elapsed() < heard_within);
        if !raft.is_leader() && hears_leader {
            continue;
        }
        let (members, cluster_id) = (raft.membership(), membership.data_dir.identity().cluster_id.unwrap_or_default());
        let missing = members.members.iter().filter(|member| !member.was_heard_within(heard_within));
        let claims = match (etcd, membership.peers()) {
            (Some(mode), _) => claims_at_urls(mode, &members, missing),
            (None, Some(peers)) => claims_in_gossip(&peers, &members, missing, membership.node_id(), &cluster_id),
            (None, None) => Vec::new(),
        };
        for claim in claims {
            let peer = membership.peer(&RpcTarget { node_id: None, rpc_addr: claim.rpc_addr.clone() });
            let claim = ClaimRequest { cluster_id: cluster_id.clone(), ..claim };
            // Send each claim in its own task, so that an unresponsive member does not delay the claims to other
            // members.
            membership.tasks.spawn(timeout(CALL_TIMEOUT, async move { peer.claim(claim).await }));
        }
    }
}

/// Returns the claims of the node `me` for the `missing` members. A member that was removed for being down is claimed
/// too, as long as gossip lists it, because replacing a disk often takes longer than `remove-failed-after`.
fn claims_in_gossip<'a>(
    peers: &'a Peers,
    members: &Members,
    missing: impl Iterator<Item = &'a Member>,
    me: NodeId,
    cluster_id: &str,
) -> Vec<ClaimRequest> {
    let with = |state: PeerState| {
        let found = peers.values().filter(move |peer| peer.state == state);
        found.filter_map(|peer| Some((peer.gossip_addr, peer.tags.as_ref()?)))
    };
    let Some((gossip_addr, _)) = with(PeerState::Alive).find(|(_, tags)| tags.node_id == me) else { return Vec::new() };
    let dropped = with(PeerState::Failed).map(|(_, tags)| tags).filter(|tags| {
        let is_ours = tags.cluster_id.as_deref() == Some(cluster_id);
        is_ours && members.get(tags.node_id).is_none() && !members.removed.contains(&tags.node_id)
    });
    let addresses = missing.map(|member| &member.info.rpc_addr).chain(dropped.map(|tags| &tags.rpc_addr));
    let claim = |rpc_addr: &String| ClaimRequest {
        rpc_addr: rpc_addr.clone(),
        gossip_addr: gossip_addr.to_string(),
        ..ClaimRequest::default()
    };
    addresses.map(claim).collect()
}

/// Returns the claims for the `missing` members of a cluster under etcd's flags.
fn claims_at_urls<'a>(
    mode: &EtcdMode,
    members: &Members,
    missing: impl Iterator<Item = &'a Member>,
) -> Vec<ClaimRequest> {
    let peer_urls: BTreeSet<String> = members.peer_urls().into_iter().chain(mode.options.peer_urls.clone()).collect();
    let claim = |member: &Member, rpc_addr| ClaimRequest {
        name: member.expected_name().unwrap_or(&member.info.name).to_owned(),
        has_started: member.has_started(),
        peer_urls: peer_urls.iter().cloned().collect(),
        rpc_addr,
        ..ClaimRequest::default()
    };
    missing.flat_map(|member| urls_to_claim(mode, member).into_iter().map(move |url| claim(member, url))).collect()
}

fn urls_to_claim(mode: &EtcdMode, member: &Member) -> Vec<String> {
    let Some(label) = &member.info.etcd else { return mode.options.listed(&member.info.name).to_vec() };
    // A restored cluster takes its member list from the snapshot, and those nodes may still be running in the old
    // cluster. Until such a member has joined, contact it only if `--initial-cluster` lists its URL.
    let is_listed = |url: &String| member.expected_name().is_some() && mode.listed_urls().any(|listed| listed == url);
    label.peer_urls.iter().filter(|url| member.has_started() || member.is_voter || is_listed(url)).cloned().collect()
}

impl Membership {
    /// Handles a claim under etcd's flags. A single-node cluster stops serving, unless it was restored from a snapshot.
    /// Any other cluster only shows a warning.
    pub fn note_claim(&self, claim: ClaimRequest) {
        let Some(mode) = self.etcd.as_ref().filter(|mode| mode.name == claim.name) else { return };
        let identity = self.data_dir.identity();
        if identity.cluster_id.as_ref() == Some(&claim.cluster_id) {
            return;
        }
        if identity.origin.is_none() && self.raft.members().len() <= 1 {
            mode.observations().claim = Some(claim);
        } else if identity.cluster_id.is_some() && !claim.cluster_id.is_empty() {
            mode.observations().rival = Some((Instant::now(), claim.peer_urls.join(",")));
        }
    }
}
