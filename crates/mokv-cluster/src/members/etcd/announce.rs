//! Sends and handles `Announce` requests, with which a node finds the leader and asks to be accepted as a member.
//!
//! A node sends `Announce` if it has not joined yet, if its client URLs have changed, or if it has no leader. The
//! leader verifies the request by calling the node back at its peer URL.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use mokv_base::problems::{Problem, Tracker};
use mokv_base::types::error::RequestError;
use mokv_proto::internal::{AnnounceRequest, AnnounceResponse, EtcdLabel};
use mokv_raft::log::Log;
use mokv_raft::peer::{PeerNetwork, RpcTarget};
use mokv_raft::types::MemberInfo;
use mokv_raft::{Leader, Member, Members, MembersChange};
use tokio::time::timeout;

use super::rules::{Verdict, judge, label_of};
use super::{CHANGE_TIMEOUT, next_check};
use crate::etcd_mode::EtcdMode;
use crate::members::membership::Membership;

/// Sends `Announce` requests for this node as needed. Returns once the node learns that it was removed from the
/// cluster.
pub(super) async fn run(membership: Membership, mode: EtcdMode, log: Log) {
    let mut problem = Tracker::new(Problem::Join);
    loop {
        let members = membership.raft.membership();
        let request = request(&membership, &mode, &members);
        let own = members.get(request.node_id);
        let is_outdated = |own: &Member| {
            let has_other_clients = |label: &EtcdLabel| label.clients.as_ref() != Some(&mode.options.clients);
            own.info.etcd.as_deref().is_some_and(|label| own.info.name != mode.name || has_other_clients(label))
        };
        let recipients = match (own, membership.raft.leader()) {
            // Send nothing while a restored node waits for the other initial members. It could otherwise join an
            // unrelated cluster, which would overwrite the restored data.
            _ if members.awaits_founders() && request.cluster_id.is_empty() => BTreeSet::new(),
            (Some(own), Leader::ThisNode) if is_outdated(own) && log.has_room() => {
                let label = EtcdLabel { clients: Some(mode.options.clients.clone()), ..label_of(own) };
                let info = MemberInfo::labelled(mode.name.clone(), own.info.rpc_addr.clone(), label);
                drop(
                    timeout(CHANGE_TIMEOUT, membership.change_member(own, MembersChange::SetInfo(own.node_id, info)))
                        .await,
                );
                BTreeSet::new()
            }
            (Some(own), _) if !is_outdated(own) && membership.has_leader(&members) => BTreeSet::new(),
            _ => known_urls(&mode, &members, &request),
        };
        if announce(&membership, &mode, &recipients, &request).await {
            return membership.note_left().await;
        }
        // Until this node has joined a cluster, the bootstrap task reports a refusal.
        problem.set(mode.observations().refusal.clone().filter(|_| !request.cluster_id.is_empty()));
        next_check(&membership.raft).await;
    }
}

fn request(membership: &Membership, mode: &EtcdMode, members: &Members) -> AnnounceRequest {
    let (node_id, initial_cluster) = (membership.node_id(), &mode.options.initial_cluster);
    let listed = mode.options.listed(&mode.name);
    let peer_urls: BTreeSet<&String> = mode.options.peer_urls.iter().chain(listed).collect();
    AnnounceRequest {
        node_id,
        cluster_id: membership.data_dir.identity().cluster_id.unwrap_or_default(),
        member_id: members.get(node_id).map_or(0, Member::member_id),
        peer_urls: peer_urls.into_iter().cloned().collect(),
        token: (!mode.only_joins).then(|| initial_cluster.token().to_owned()),
    }
}

/// Returns the URLs at which this node looks for the leader.
fn known_urls(mode: &EtcdMode, members: &Members, own: &AnnounceRequest) -> BTreeSet<String> {
    let mut urls = mode.contacts(members.members.is_empty());
    urls.extend(members.peer_urls());
    // Use `--initial-cluster` only while this node is joining, or for members whose peer URLs the log lacks.
    urls.extend(mode.listed_urls().filter(|_| own.member_id == 0).cloned());
    let unlabelled = members.members.iter().filter(|member| member.info.etcd.is_none());
    urls.extend(unlabelled.flat_map(|member| mode.options.listed(&member.info.name)).cloned());
    urls.retain(|url| !own.peer_urls.contains(url));
    urls
}

/// Sends `request` to `recipients`, and records their answers. Returns whether this node was removed from the cluster.
async fn announce(
    membership: &Membership,
    mode: &EtcdMode,
    recipients: &BTreeSet<String>,
    request: &AnnounceRequest,
) -> bool {
    let calls = recipients.iter().map(async |url| {
        let peer = membership.peer(&RpcTarget { node_id: None, rpc_addr: url.clone() });
        Some((url, timeout(CHANGE_TIMEOUT, peer.announce(request.clone())).await.ok()?.ok()?))
    });
    let answers: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
    let refused = answers.iter().find(|(_, answer)| !answer.refusal.is_empty());
    let refusal =
        refused.map(|(url, answer)| format!("the leader at {url} does not accept this node: {}", answer.refusal));
    let mut observations = mode.observations();
    observations.refusal = refusal;
    observations.contacts = answers.iter().flat_map(|(_, answer)| answer.peer_urls.clone()).collect();
    answers.iter().any(|(_, answer)| answer.removed)
}

impl Membership {
    /// Handles an `Announce` request. Only a leader with free disk space decides whether to accept the node.
    pub async fn answer_announcement(&self, node: &AnnounceRequest, log: &Log) -> AnnounceResponse {
        let cluster_id = self.data_dir.identity().cluster_id.unwrap_or_default();
        let mut answer = AnnounceResponse::default();
        if node.cluster_id.is_empty() || node.cluster_id == cluster_id {
            answer.peer_urls = self.raft.membership().peer_urls();
        }
        if !self.raft.is_leader() || !log.has_room() {
            return answer;
        }
        let Ok(members) = self.confirmed_members().await else { return answer };
        if self.etcd.is_none() || !members.uses_peer_urls() {
            return answer;
        }
        match judge(&members, &cluster_id, node) {
            Verdict::Removed => answer.removed = true,
            Verdict::Refused(reason) => answer.refusal = reason,
            Verdict::Accepted(member) => {
                if let Err(RequestError::Refused(reason)) = self.accept(&members, member, node).await {
                    answer.refusal = reason;
                }
            }
        }
        answer
    }

    /// Accepts the node that sent `request` as `member`, and records the node's name and client URLs.
    async fn accept(&self, members: &Members, member: &Member, request: &AnnounceRequest) -> Result<(), RequestError> {
        let node_id = request.node_id;
        let urls = self.addresses.peer_urls_of(member.node_id).unwrap_or_else(|| member.info.peer_urls().to_vec());
        let (url, node) = self.find_node(node_id, &urls).await.map_err(RequestError::Refused)?;
        if members.members.iter().any(|other| other.info.name == node.name && other.node_id != node_id) {
            return Err(RequestError::Refused(format!("another member is named {}: change --name", node.name)));
        }
        let mut label = EtcdLabel { clients: node.etcd.clone().and_then(|node| node.clients), ..label_of(member) };
        label.added_as_learner |= node.never_votes;
        let info = MemberInfo::labelled(node.name.clone(), url.clone(), label);
        if info == member.info {
            return Ok(());
        }
        if member.has_started() {
            return self.change_member(member, MembersChange::SetInfo(node_id, info)).await;
        }
        self.check_welcome(&node)?;
        self.adopt(&node, &url, true).await?;
        tracing::info!(name = node.name, url, "a new member is joining the cluster");
        let (remove, set) = (BTreeSet::from([member.node_id]), BTreeMap::from([(node_id, info)]));
        self.change_member(member, MembersChange::Replace { remove, set }).await
    }
}
