//! Both sides of the `Claim` call.
//!
//! kubeadm's first member lists only itself in `--initial-cluster`. With an empty data directory, it would form a second
//! cluster and serve an empty store. A cluster therefore keeps calling the peer URLs of its missing members, and
//! `bootstrap/listed.rs` stops a node that gets such a call.

use futures_util::future::join_all;
use mokv_proto::internal::ClaimRequest;
use tokio::time::{sleep, timeout};

use super::{CHANGE_TIMEOUT, TICK};
use crate::cluster::etcd_mode::EtcdMode;
use crate::cluster::members::membership::Membership;
use crate::peer::Target;
use crate::raft::Member;

/// A member counts as missing if it has not answered for this many heartbeat intervals.
const MISSED_HEARTBEATS: u32 = 3;

/// Claims the peer URLs of the missing members, while this node leads or waits for the other restored members.
pub(super) async fn run(membership: Membership, mode: EtcdMode) {
    loop {
        sleep(TICK).await;
        let members = membership.raft.membership();
        let cluster_id = membership.data_dir.identity().cluster_id.unwrap_or_default();
        let is_founder = members.awaits_founders() && cluster_id.is_empty();
        let leads = members.uses_peer_urls() && membership.leads_majority(&members);
        if !is_founder && !leads {
            continue;
        }
        let heard_within = MISSED_HEARTBEATS * membership.raft.heartbeat_interval();
        // A snapshot's members may still run somewhere else. Dial them only if the operator has listed them.
        let may_dial = |member: &Member, url: &String| {
            member.has_started() || is_founder || mode.listed_urls().any(|listed| listed == url)
        };
        let mut calls = Vec::new();
        for member in members.members.iter().filter(|member| !member.was_heard_within(heard_within)) {
            let request = ClaimRequest {
                name: member.expected_name().unwrap_or(&member.info.name).to_owned(),
                has_started: member.has_started(),
                cluster_id: cluster_id.clone(),
                peer_urls: if is_founder { mode.options.peer_urls.clone() } else { members.peer_urls() },
            };
            for url in member.info.peer_urls().iter().filter(|url| !request.name.is_empty() && may_dial(member, url)) {
                let (peer, request) =
                    (membership.peer(&Target { node_id: None, rpc_addr: url.clone() }), request.clone());
                calls.push(async move { peer.claim(request).await });
            }
        }
        // A member that hangs must not delay the next call to the others.
        if !calls.is_empty() {
            membership.tasks.spawn(timeout(CHANGE_TIMEOUT, join_all(calls)));
        }
    }
}

impl Membership {
    /// Notes that another cluster expects this node as a member. A cluster of several members ignores that.
    pub(crate) fn note_claim(&self, claim: ClaimRequest) {
        let Some(mode) = self.etcd.as_ref().filter(|mode| mode.name == claim.name) else { return };
        let is_foreign = self.data_dir.identity().cluster_id.is_none_or(|ours| ours != claim.cluster_id);
        let is_alone = self.raft.members().len() <= 1 && !self.raft.membership().awaits_founders();
        // A restore somewhere else must not stop a node that has data.
        if is_foreign && is_alone && (claim.has_started || !self.store.stats().is_taken()) {
            mode.observations().claim = Some(claim);
        }
    }
}
