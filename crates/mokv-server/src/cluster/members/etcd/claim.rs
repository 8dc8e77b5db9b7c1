//! Sends and handles `Claim` requests. A claim tells a node that its peer URL belongs to a member of an existing
//! cluster.
//!
//! Claims prevent a second cluster. For example, kubeadm's first member lists only itself in `--initial-cluster`. If it
//! lost its data directory, it would form a new cluster and serve an empty store. So a cluster keeps sending claims to
//! its missing members. A node that gets a claim serves no cluster of its own (see `bootstrap/listed.rs`).

use std::collections::BTreeSet;

use mokv_proto::internal::ClaimRequest;
use tokio::time::{Instant, sleep, timeout};

use super::{CHANGE_TIMEOUT, TICK};
use crate::cluster::etcd_mode::EtcdMode;
use crate::cluster::members::membership::Membership;
use crate::peer::Target;
use crate::raft::Member;

/// A member counts as missing if it has not answered for this many heartbeat intervals.
const MISSED_HEARTBEATS: u32 = 3;

/// Periodically sends a `Claim` request to each member that is not responding.
pub(super) async fn run(membership: Membership, mode: EtcdMode) {
    loop {
        sleep(TICK).await;
        let members = membership.raft.membership();
        // Normally the leader sends the claims. During an upgrade, followers send them too, because an older leader
        // does not.
        if !membership.raft.is_leader() && membership.has_leader(&members) && !mode.is_upgrading() {
            continue;
        }
        let heard_within = MISSED_HEARTBEATS * membership.raft.heartbeat_interval();
        let cluster_id = membership.data_dir.identity().cluster_id.unwrap_or_default();
        let peer_urls: BTreeSet<String> =
            members.peer_urls().into_iter().chain(mode.options.peer_urls.clone()).collect();
        for member in members.members.iter().filter(|member| !member.was_heard_within(heard_within)) {
            let request = ClaimRequest {
                name: member.expected_name().unwrap_or(&member.info.name).to_owned(),
                has_started: member.has_started(),
                cluster_id: cluster_id.clone(),
                peer_urls: peer_urls.iter().cloned().collect(),
            };
            for rpc_addr in urls_to_claim(&mode, member) {
                let (peer, request) = (membership.peer(&Target { node_id: None, rpc_addr }), request.clone());
                // Send each claim in its own task, so that an unresponsive member does not delay the claims to other
                // members.
                membership.tasks.spawn(timeout(CHANGE_TIMEOUT, async move { peer.claim(request).await }));
            }
        }
    }
}

fn urls_to_claim(mode: &EtcdMode, member: &Member) -> Vec<String> {
    let Some(label) = &member.info.etcd else {
        // During an upgrade, the membership has no peer URLs yet, so use those in `--initial-cluster`.
        return mode.options.initial_cluster.members().get(&member.info.name).cloned().unwrap_or_default();
    };
    // A restored cluster takes its member list from the snapshot, and those nodes may still be running in the old
    // cluster. Until such a member has joined, contact it only if `--initial-cluster` lists its URL.
    let is_listed = |url: &String| member.expected_name().is_some() && mode.listed_urls().any(|listed| listed == url);
    label.peer_urls.iter().filter(|url| member.has_started() || member.is_voter || is_listed(url)).cloned().collect()
}

impl Membership {
    /// Handles another cluster's report that this node is one of its members. A single-node cluster stops serving,
    /// unless it was restored from a snapshot. Any other cluster only shows a warning.
    pub(crate) fn note_claim(&self, claim: ClaimRequest) {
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

    /// Records that a Raft call arrived on the client port. Only an older release sends Raft calls there, so this node
    /// is probably a member of a cluster on that release. If this node has no data, it then does not form a cluster of
    /// its own.
    pub(crate) fn note_call_on_client_port(&self) {
        if let Some(mode) = self.etcd.as_ref().filter(|_| self.caller.cluster_id.borrow().is_none()) {
            mode.observations().is_called_on_client_port = true;
        }
    }
}
