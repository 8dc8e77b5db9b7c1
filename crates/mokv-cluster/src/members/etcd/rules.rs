//! Validates membership changes as etcd does, and decides whether a node may join.
//!
//! The texts of the errors are etcd's, because tools such as kubeadm compare them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{AnnounceRequest, EtcdChange, EtcdLabel};
use mokv_raft::types::MemberInfo;
use mokv_raft::{Member, Members, MembersChange};

use crate::etcd_mode::EtcdOptions;
use crate::members::Step;
use crate::members::quorum::Quorum;

/// Validates the membership changes that depend on the leader's flags or on the health of the members.
pub(super) struct ChangeValidator<'a> {
    pub(super) options: &'a EtcdOptions,
    /// A member counts as up if it has answered within this time.
    pub(super) heard_within: Duration,
}

impl ChangeValidator<'_> {
    /// Refuses to add a member unless the voters that answer are a majority of the enlarged cluster. As in etcd 3.7, the
    /// new member counts as a voter that is down, even if it is a learner.
    pub(super) fn check_health_for_add(&self, members: &Members, change: &EtcdChange) -> Result<(), RequestError> {
        // Skip the health check if there is only one voter, as etcd does.
        if voters(members).count() <= 1 {
            return Ok(());
        }
        if change.kind() == Kind::Add {
            self.check_started(voters(members).map(Member::has_started).chain([false]))?;
        }
        let are_up = voters(members).map(|voter| voter.was_heard_within(self.heard_within));
        if Quorum::of(are_up.chain([false])).can_commit() || !self.options.is_strict {
            Ok(())
        } else {
            Err(unhealthy())
        }
    }

    /// Adds a member that has not started yet.
    ///
    /// After a restore, the member list has a placeholder for each member that has yet to join. The new member replaces
    /// a placeholder with the same peer URL.
    pub(super) fn add(&self, members: &Members, change: &EtcdChange) -> Result<Step, RequestError> {
        if find(members, change.member_id).is_ok() {
            return Ok(Step::Done);
        }
        let holders = || at_urls(members, &change.peer_urls);
        if holders().any(|holder| holder.expected_name().is_none()) {
            return Err(urls_taken());
        }
        let added_as_learner = change.kind() == Kind::AddLearner;
        let learners = added(members).filter(|member| member.is_etcd_learner());
        if added_as_learner && learners.count() >= self.options.max_learners {
            return Err(refused("too many learner members in cluster"));
        }
        let EtcdLabel { token, cluster_id, .. } = members.voters().next().map(label_of).unwrap_or_default();
        let (member_id, peer_urls) = (change.member_id, change.peer_urls.clone());
        let label = EtcdLabel { member_id, peer_urls, added_as_learner, token, cluster_id, ..EtcdLabel::default() };
        Ok(Step::Change(MembersChange::Replace {
            remove: holders().map(|holder| holder.node_id).collect(),
            set: BTreeMap::from([MemberInfo::unstarted(label)]),
        }))
    }

    /// Returns the member with this ID, if it may be promoted.
    pub(super) fn promote<'m>(&self, members: &'m Members, member_id: u64) -> Result<&'m Member, RequestError> {
        let member = find(members, member_id)?;
        if !member.is_etcd_learner() {
            return Err(refused("can only promote a learner member"));
        }
        if !member.may_be_promoted() || !member.was_heard_within(self.heard_within) {
            return Err(not_in_sync());
        }
        self.check_started(voters(members).map(Member::has_started).chain([true]))?;
        Ok(member)
    }

    /// Returns the member with this ID, if it may be removed. The caller checks that the remaining voters answer.
    pub(super) fn remove<'m>(&self, members: &'m Members, member_id: u64) -> Result<&'m Member, RequestError> {
        let member = find(members, member_id)?;
        if member.is_voter {
            self.check_started(
                voters(members).filter(|voter| voter.node_id != member.node_id).map(Member::has_started),
            )?;
        }
        Ok(member)
    }

    /// Checks that a majority of the voters have started. `have_started` yields one value for each voter that the
    /// cluster would have after the change.
    fn check_started(&self, have_started: impl Iterator<Item = bool>) -> Result<(), RequestError> {
        match Quorum::of(have_started).can_commit() || !self.options.is_strict {
            true => Ok(()),
            false => Err(refused("re-configuration failed due to not enough started members")),
        }
    }
}

/// Changes a member's peer URLs. Raft keeps using the old URL until the member answers at a new one.
pub(super) fn update(members: &Members, change: &EtcdChange) -> Result<Step, RequestError> {
    let member = find(members, change.member_id)?;
    if at_urls(members, &change.peer_urls).any(|holder| holder.node_id != member.node_id) {
        return Err(urls_taken());
    }
    let label = EtcdLabel { peer_urls: change.peer_urls.clone(), ..label_of(member) };
    let info = MemberInfo { etcd: Some(Arc::new(label)), ..member.info.clone() };
    Ok(if info == member.info { Step::Done } else { Step::Change(MembersChange::SetInfo(member.node_id, info)) })
}

/// The leader's decision about a node that has announced itself.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    /// The node may run as the given member.
    Accepted(&'a Member),
    /// The node was removed from the cluster and may not rejoin.
    Removed,
    /// The node may not join. The text is for the node's log.
    Refused(String),
}

/// Decides whether the announcing node may be a member of the cluster `cluster_id`.
pub(super) fn judge<'a>(members: &'a Members, cluster_id: &str, node: &AnnounceRequest) -> Verdict<'a> {
    let (has_joined, urls) = (!node.cluster_id.is_empty(), node.peer_urls.join(","));
    if has_joined && node.cluster_id != cluster_id {
        return Verdict::Refused(format!(
            "cluster ID mismatch: this node's data is from another cluster than {cluster_id}. To join, it needs an \
             empty data directory"
        ));
    }
    if let Some(member) = members.get(node.node_id) {
        return Verdict::Accepted(member);
    }
    // A node may join as a member that has not started yet. The node must have either no member ID (0) or that member's
    // ID. It already has the ID if it joined before and a leader change discarded the log entry of that join.
    let is_free = |place: &Member| !place.has_started() && [0, place.member_id()].contains(&node.member_id);
    let has_token = |place: &Member| node.token.as_ref().is_none_or(|token| *token == label_of(place).token);
    match at_urls(members, &node.peer_urls).next() {
        Some(place) if is_free(place) && (has_joined || has_token(place)) => Verdict::Accepted(place),
        _ if has_joined => Verdict::Removed,
        Some(place) if is_free(place) => Verdict::Refused(
            "the cluster has another --initial-cluster-token. If this node should join it, set \
             --initial-cluster-state existing"
                .into(),
        ),
        Some(place) => Verdict::Refused(format!(
            "member {0:x} has already been bootstrapped, and this data directory is not its own. Put its directory \
             back, or run `etcdctl member remove {0:x}` and `etcdctl member add {1} --peer-urls {urls}`",
            place.member_id(),
            place.info.name
        )),
        None => Verdict::Refused(format!(
            "the cluster has no member at {urls}: check --initial-cluster, or run `etcdctl member add NAME --peer-urls \
             {urls}`"
        )),
    }
}

pub(super) fn label_of(member: &Member) -> EtcdLabel {
    member.info.etcd.as_deref().cloned().unwrap_or_default()
}

/// Returns etcd's error for promoting a learner that has not caught up.
pub fn not_in_sync() -> RequestError {
    refused("can only promote a learner member which is in sync with leader")
}

pub(super) fn unhealthy() -> RequestError {
    RequestError::Unavailable { reason: "unhealthy cluster".into() }
}

/// Returns all members, except the placeholders that a restore has created for members that have yet to join.
fn added(members: &Members) -> impl Iterator<Item = &Member> {
    members.members.iter().filter(|member| member.expected_name().is_none())
}

/// Returns the members that etcd would count as voters.
fn voters(members: &Members) -> impl Iterator<Item = &Member> {
    added(members).filter(|member| !member.is_etcd_learner())
}

/// Returns the members whose peer URLs include any of `urls`.
fn at_urls<'a>(members: &'a Members, urls: &[String]) -> impl Iterator<Item = &'a Member> {
    members.members.iter().filter(|member| member.info.peer_urls().iter().any(|url| urls.contains(url)))
}

fn find(members: &Members, member_id: u64) -> Result<&Member, RequestError> {
    let found = members.members.iter().find(|member| member.member_id() == member_id);
    found.ok_or_else(|| RequestError::NotFound("member not found".into()))
}

fn urls_taken() -> RequestError {
    refused("Peer URLs already exists")
}

fn refused(text: &str) -> RequestError {
    RequestError::Refused(text.into())
}
