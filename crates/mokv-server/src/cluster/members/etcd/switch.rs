//! Moves a cluster's Raft traffic from the client ports to the peer URLs. This is needed after an upgrade from release
//! `17572ca`, and after a restore on a single member.
//!
//! Every member first checks that it can reach all peer URLs. The leader then stores each member's `EtcdLabel`, which
//! holds its peer URLs, in one log entry. Shortly after that entry is committed, the members stop gossiping and stop
//! serving Raft on their client ports.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use mokv_proto::internal::{EtcdLabel, EtcdNode, IdentifyRequest};
use tokio::time::{sleep, timeout};

use super::rules::label_of;
use super::{CHANGE_TIMEOUT, first_labels, next_round};
use crate::cluster::etcd_mode::EtcdMode;
use crate::cluster::members::IDENTIFY_TIMEOUT;
use crate::cluster::members::membership::Membership;
use crate::peer::Target;
use crate::raft::log::Log;
use crate::raft::types::MemberInfo;
use crate::raft::{Member, Members, MembersChange, MembersState};
use crate::store::features::PEER_URLS;
use crate::types::NodeId;

/// How long the client port keeps serving Raft after the cluster has switched to peer URLs. This gives slow members
/// time to learn of the switch.
const GRACE: Duration = Duration::from_secs(3);

/// A member that has answered at its peer URL.
pub(super) struct Reached {
    pub(super) node_id: NodeId,
    pub(super) name: String,
    pub(super) url: String,
    pub(super) node: EtcdNode,
    pub(super) never_votes: bool,
}

/// Tries repeatedly to move Raft traffic to the peer URLs. Once that succeeds, stops gossip and returns.
pub(super) async fn run(membership: Membership, mode: EtcdMode, log: Log) {
    let raft = &membership.raft;
    // The identity file stores membership changes only during an upgrade. If it still has any, the node stopped before
    // the upgrade ended.
    let was_interrupted = !membership.data_dir.identity().early_changes.is_empty();
    let needs_switch =
        mode.is_upgrading() || was_interrupted || raft.members().iter().any(|member| member.info.etcd.is_none());
    while !raft.membership().uses_peer_urls() || raft.has_members_without_peer_urls() {
        let members = raft.membership();
        if !members.uses_peer_urls() && members.get(membership.node_id()).is_some() {
            if mode.is_upgrading() {
                membership.remember_voters(&members).await;
            }
            try_switch(&membership, &mode, &members, &log).await;
        }
        next_round(raft).await;
    }
    mode.observations().switch_blocker = None;
    if mode.is_upgrading() {
        sleep(GRACE).await;
        mode.finish_upgrade();
    }
    if needs_switch {
        tracing::info!("members now talk over their peer URLs, without gossip");
        for learner in raft.membership().members.iter().filter(|member| member.is_etcd_learner()) {
            tracing::warn!(
                "member {0:x} stays a learner until you promote it. If it should vote, run \
                 `etcdctl member promote {0:x}` once it is up",
                learner.member_id()
            );
        }
    }
    // Delete the membership changes from the identity file, because the Raft log now stores them. If this fails, it is
    // retried at the next start.
    drop(membership.data_dir.amend(|identity| identity.early_changes.clear()).await);
}

async fn try_switch(membership: &Membership, mode: &EtcdMode, members: &Members, log: &Log) {
    let started = members.members.iter().filter(|member| member.has_started());
    let reached = join_all(started.map(|member| reach(membership, mode, member))).await;
    let reached: Result<Vec<Reached>, String> = reached.into_iter().collect();
    note_blocker(mode, reached.as_ref().err());
    let Ok(reached) = reached else { return };
    let are_all_ready =
        reached.iter().all(|member| member.node.reaches_peer_urls || member.node_id == membership.node_id());
    let may_change = membership.raft.is_leader() && members.state == MembersState::Settled && log.has_room();
    if are_all_ready && may_change && membership.store.feature_level() >= PEER_URLS {
        let is_restored =
            reached.len() == 1 && membership.data_dir.identity().origin.is_some_and(|origin| !origin.has_grown);
        let change = plan(members, reached, mode, is_restored);
        drop(timeout(CHANGE_TIMEOUT, membership.raft.change_members(members, change)).await);
    }
}

fn note_blocker(mode: &EtcdMode, why: Option<&String>) {
    let blocker = why.map(|why| format!("the members still gossip and run Raft on their client ports, because {why}"));
    let mut observations = mode.observations();
    if let Some(news) = blocker.as_ref().filter(|_| blocker != observations.switch_blocker) {
        tracing::warn!("{news}");
    }
    (observations.reaches_peer_urls, observations.switch_blocker) = (blocker.is_none(), blocker);
}

/// Fetches a member's peer URLs and checks that one of them works. The error says why the cluster cannot switch to peer
/// URLs.
///
/// The member also reports the membership changes that were made during the upgrade, and this node saves them.
async fn reach(membership: &Membership, mode: &EtcdMode, member: &Member) -> Result<Reached, String> {
    let (node_id, name) = (member.node_id, &member.info.name);
    if mode.would_lose_tls() {
        return Err("an http peer URL would carry Raft without TLS: change each member's peer URLs to https".into());
    }
    if node_id == membership.node_id() {
        let url = mode.options.peer_urls.first().cloned().unwrap_or_default();
        return Ok(Reached {
            node_id,
            name: mode.name.clone(),
            url,
            node: mode.describe(&membership.data_dir.identity()),
            never_votes: false,
        });
    }
    let peer = membership.peer(&Target { node_id: Some(node_id), rpc_addr: member.info.rpc_addr.clone() });
    let answer = timeout(IDENTIFY_TIMEOUT, peer.identify(IdentifyRequest {})).await.ok().and_then(Result::ok);
    let answer = answer.filter(|answer| answer.node_id == node_id);
    let answer = answer.ok_or_else(|| format!("{name} does not answer: start it, or remove it"))?;
    let node =
        answer.etcd.ok_or_else(|| format!("{name} runs an older release, or without etcd's flags: upgrade it"))?;
    membership.save_confirmed(node.early_changes.clone()).await;
    let found = membership.find_node(node_id, &node.peer_urls).await;
    let (url, _) = found.map_err(|why| format!("the peer URL of {name} does not work: {why}"))?;
    Ok(Reached { node_id, name: answer.name, url, node, never_votes: answer.never_votes })
}

/// Builds the membership change that switches the cluster to its peer URLs.
///
/// After a restore, the change also adds a placeholder for each member that has yet to join.
pub(super) fn plan(members: &Members, reached: Vec<Reached>, mode: &EtcdMode, is_restored: bool) -> MembersChange {
    let (initial_cluster, unstarted) =
        (&mode.options.initial_cluster, || members.members.iter().filter(|member| !member.has_started()));
    let changes: Vec<_> = reached.iter().flat_map(|member| member.node.early_changes.clone()).collect();
    let label = |member: &Member| match member.info.etcd {
        Some(_) => Some(label_of(member)),
        None => first_labels::of_unstarted(member, mode.options.peer_urls.first()?, &changes),
    };
    let mut expected: Vec<EtcdLabel> = unstarted().filter_map(label).collect();
    for listed in initial_cluster.labels().into_iter().filter(|listed| is_restored && !listed.expected_name.is_empty())
    {
        let known = take(&mut expected, &listed.expected_name, &listed.peer_urls).unwrap_or_else(|| listed.clone());
        expected.push(EtcdLabel { member_id: known.member_id, added_as_learner: known.added_as_learner, ..listed });
    }
    let token = initial_cluster.token();
    let mut set = BTreeMap::new();
    for Reached { node_id, name, url, node, never_votes } in reached {
        let known = take(&mut expected, &name, &node.peer_urls)
            .filter(|known| is_restored && members.get(known.member_id).is_some());
        let Some(member) = members.get(node_id) else { continue };
        let votes = member.is_voter || (!never_votes && first_labels::should_vote(member, &node.peer_urls, &changes));
        let label = EtcdLabel {
            member_id: known.map_or(node_id, |known| known.member_id),
            peer_urls: first_labels::updated_urls(member, &url, &changes).unwrap_or(node.peer_urls),
            clients: node.clients,
            added_as_learner: !votes,
            token: token.to_owned(),
            ..EtcdLabel::default()
        };
        set.insert(node_id, MemberInfo::labelled(name, url, label));
    }
    set.extend(expected.into_iter().map(|label| MemberInfo::unstarted(EtcdLabel { token: token.to_owned(), ..label })));
    MembersChange::Replace { remove: unstarted().map(|member| member.node_id).collect(), set }
}

/// Removes all entries of `labels` that match `name` or any of `urls`, and returns the last match.
fn take(labels: &mut Vec<EtcdLabel>, name: &str, urls: &[String]) -> Option<EtcdLabel> {
    let is_same =
        |label: &mut EtcdLabel| label.expected_name == name || label.peer_urls.iter().any(|url| urls.contains(url));
    labels.extract_if(.., is_same).last()
}

pub(super) fn is_unstarted_with_label(member: &Member) -> bool {
    !member.has_started() && member.info.etcd.is_some()
}

/// Removes the placeholders that a restore has created for members that have yet to join. Runs only on a node without
/// etcd's flags, because such a node finds members by gossip and needs no placeholders.
pub(super) async fn drop_unstarted(membership: Membership, log: Log) {
    loop {
        let members = membership.raft.membership();
        let unstarted = members.members.iter().filter(|member| is_unstarted_with_label(member));
        let remove: BTreeSet<NodeId> = unstarted.map(|member| member.node_id).collect();
        if remove.is_empty() {
            return;
        }
        if membership.raft.is_leader() && log.has_room() {
            let change = MembersChange::Replace { remove, set: BTreeMap::new() };
            drop(timeout(CHANGE_TIMEOUT, membership.raft.change_members(&members, change)).await);
        }
        next_round(&membership.raft).await;
    }
}
