//! Gives a label to each member whose log has none: after a restore on a single member, and in a data directory that
//! `17572ca` wrote or `fd0b142` had not finished converting.
//!
//! Such a log has names but no peer URLs, so members find each other through `--initial-cluster`. The leader stores all
//! labels in one log entry. Each member then announces its client URLs.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use mokv_base::types::NodeId;
use mokv_proto::internal::EtcdLabel;
use mokv_proto::internal::etcd_change::Kind;
use mokv_raft::log::Log;
use mokv_raft::types::MemberInfo;
use mokv_raft::{Member, Members, MembersChange, MembersState};
use tokio::time::timeout;

use super::rules::label_of;
use super::{CHANGE_TIMEOUT, next_check};
use crate::etcd_mode::{EtcdMode, EtcdOptions};
use crate::members::membership::Membership;

/// Returns the members without a label, apart from the node `own`. Returns none while `own` is joining, because it may
/// be replaying memberships that were replaced long ago.
fn unlabelled_peers(members: &Members, own: NodeId) -> impl Iterator<Item = &Member> {
    let is_member = members.get(own).is_some();
    members.members.iter().filter(move |member| is_member && member.node_id != own && member.info.etcd.is_none())
}

/// Checks that the flags of the node `own` let it reach every voter that has no label, without giving up TLS.
pub fn check_flags(members: &Members, own: NodeId, options: &EtcdOptions) -> Result<(), String> {
    let peers = || unlabelled_peers(members, own).filter(|member| member.has_started());
    let unlisted = peers().filter(|member| member.is_voter && options.listed(&member.info.name).is_empty());
    let names = unlisted.map(|member| &member.info.name).sorted().join(", ");
    if !names.is_empty() {
        return Err(format!(
            "--initial-cluster does not list {names}. List every member with its peer URL, even one that is down"
        ));
    }
    if options.has_peer_certificate && options.has_plain_peer_port && peers().next().is_some() {
        return Err("an http peer URL would carry Raft without TLS. Change each member's peer URLs to https".into());
    }
    Ok(())
}

/// Stores the missing labels whenever this node leads. Returns once every member has a committed label.
pub(super) async fn run(membership: Membership, mode: EtcdMode, log: Log) {
    let Membership { raft, data_dir, .. } = &membership;
    let own = membership.node_id();
    for step in manual_steps(&raft.membership(), own, &mode.options, &data_dir.identity().early_changes) {
        tracing::warn!("{step}");
    }
    loop {
        let members = raft.membership();
        if members.state == MembersState::Settled && members.get(own).is_some() {
            if members.members.iter().all(|member| member.info.etcd.is_some()) {
                break;
            }
            if raft.is_leader() && log.has_room() {
                let is_restored =
                    raft.members().len() == 1 && data_dir.identity().origin.is_some_and(|origin| !origin.has_grown);
                let change = plan(&members, own, &mode, is_restored);
                drop(timeout(CHANGE_TIMEOUT, raft.change_members(&members, change)).await);
            }
        }
        next_check(raft).await;
    }
    // If this fails, the next start logs the changes again.
    drop(data_dir.amend(|identity| identity.early_changes.clear()).await);
}

/// Returns what the operator must still do, because the labels cannot be completed from the log and the flags.
pub(super) fn manual_steps(
    members: &Members,
    own: NodeId,
    options: &EtcdOptions,
    early_changes: &[String],
) -> Vec<String> {
    let of_members = unlabelled_peers(members, own).filter(|member| !member.is_voter).map(|member| {
        let (id, MemberInfo { name, rpc_addr, .. }) = (member.node_id, &member.info);
        if !member.has_started() {
            format!(
                "dropping the unstarted member {id:x} at {rpc_addr}, because its peer URL is unknown: if you still \
                 need it, run `etcdctl member add NAME --peer-urls URL`"
            )
        } else if options.listed(name).is_empty() {
            format!(
                "the learner {name} gets no data, because --initial-cluster does not list it: run \
                 `etcdctl member update {id:x} --peer-urls URL`, or `etcdctl member remove {id:x}`"
            )
        } else {
            format!("{name} stays a learner: if it should vote, run `etcdctl member promote {id:x}`")
        }
    });
    // Each voter has a line that promotes it, although no operator asked for that.
    let needless: Vec<String> = members.voters().map(|voter| format!("member promote {:x}", voter.node_id)).collect();
    let of_lines = early_changes.iter().filter_map(|line| match etcdctl_arguments(line) {
        Some(arguments) if needless.contains(&arguments) => None,
        Some(arguments) => Some(format!(
            "a membership change was requested during an unfinished upgrade: unless `etcdctl member list` shows it, \
             run `etcdctl {arguments}`"
        )),
        None => Some(format!("dropping the invalid line `early-change = {line}`: check `etcdctl member list`")),
    });
    of_members.chain(of_lines).collect()
}

/// Returns the arguments with which etcdctl repeats an `early-change` line of the identity file.
fn etcdctl_arguments(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let kind = Kind::try_from(words.next()?.parse::<i32>().ok()?).ok()?;
    let id: u64 = words.next()?.parse().ok()?;
    let urls = words.skip(3).join(",");
    match kind {
        Kind::Add => Some(format!("member add NAME --peer-urls {urls}")),
        Kind::AddLearner => Some(format!("member add NAME --peer-urls {urls} --learner")),
        Kind::Promote => Some(format!("member promote {id:x}")),
        Kind::Update => Some(format!("member update {id:x} --peer-urls {urls}")),
        Kind::Remove | Kind::Unspecified => None,
    }
}

/// Builds the change with which the leader `own` labels every started member, and drops the unstarted members that have
/// no label. IDs and roles stay.
///
/// After a restore, the change also adds a placeholder for each member that has yet to join.
pub(super) fn plan(members: &Members, own: NodeId, mode: &EtcdMode, is_restored: bool) -> MembersChange {
    let options = &mode.options;
    let unstarted = || members.members.iter().filter(|member| !member.has_started());
    let mut expected: Vec<EtcdLabel> = unstarted().filter(|member| member.info.etcd.is_some()).map(label_of).collect();
    let listed = options.initial_cluster.labels().into_iter();
    for listed in listed.filter(|listed| is_restored && !listed.expected_name.is_empty()) {
        let known = take(&mut expected, &listed.expected_name, &listed.peer_urls).unwrap_or_else(|| listed.clone());
        expected.push(EtcdLabel { member_id: known.member_id, added_as_learner: known.added_as_learner, ..listed });
    }
    let token = options.initial_cluster.token();
    let mut set = BTreeMap::new();
    for member in members.members.iter().filter(|member| member.has_started() && member.info.etcd.is_none()) {
        let (name, urls, clients) = match member.node_id == own {
            true => (&mode.name, &options.peer_urls[..], Some(options.clients.clone())),
            false => (&member.info.name, options.listed(&member.info.name), None),
        };
        let known =
            take(&mut expected, name, urls).filter(|known| is_restored && members.get(known.member_id).is_some());
        let label = EtcdLabel {
            member_id: known.map_or(member.node_id, |known| known.member_id),
            peer_urls: urls.to_vec(),
            clients,
            added_as_learner: !member.is_voter,
            token: token.to_owned(),
            ..EtcdLabel::default()
        };
        let url = urls.first().unwrap_or(&member.info.rpc_addr);
        set.insert(member.node_id, MemberInfo::labelled(name.clone(), url.clone(), label));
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
        next_check(&membership.raft).await;
    }
}
