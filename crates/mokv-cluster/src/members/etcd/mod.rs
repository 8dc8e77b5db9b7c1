//! The membership of a cluster that was started with etcd's flags. Only an operator adds or removes a member.
//!
//! `member add` creates an *unstarted* member. It has only a *label*, which holds its member ID and URLs. The first
//! node that announces itself at that peer URL becomes the member. A node that loses its disk gets a new node ID, so it
//! must be removed and added again.
//!
//! | file | job |
//! |---|---|
//! | `rules.rs` | decides which changes and which nodes are accepted |
//! | `announce.rs` | lets a node join, record its client URLs, or learn that it was removed |
//! | `upkeep.rs` | completes `member add` and `member update` on the leader |
//! | `labelling.rs` | labels the members of a restored cluster, or of a log without peer URLs |

mod announce;
mod labelling;
mod rules;
#[cfg(test)]
mod tests;
mod upkeep;

use std::time::Duration;

use futures_util::StreamExt;
use mokv_base::types::NodeId;
use mokv_base::types::error::RequestError;
use mokv_base::types::url::Url;
use mokv_proto::cluster::{self, AddMemberRequest, RemoveMemberRequest};
use mokv_proto::internal::etcd_change::Kind;
use mokv_proto::internal::{EtcdChange, IdentifyResponse};
use mokv_raft::log::Log;
use mokv_raft::{Member, Members, MembersChange, Raft};
use rand::RngExt;
use tokio::time::{Instant, sleep};

pub use self::labelling::check_flags;
use self::rules::ChangeValidator;
pub use self::rules::not_in_sync;
use super::membership::Membership;
use super::quorum::Quorum;
use super::{POLL, Step, leadership_changed, needs_peer_url};
use crate::etcd_mode::EtcdMode;
use crate::timing::{CHANGE_TIMEOUT, TICK};

/// Spawns the background tasks.
pub fn start(membership: &Membership, log: &Log) {
    let (tasks, members) = (&membership.tasks, membership.raft.membership());
    let Some(mode) = membership.etcd.clone() else {
        if members.members.iter().any(labelling::is_unstarted_with_label) {
            tasks.spawn(labelling::drop_unstarted(membership.clone(), log.clone()));
        }
        return;
    };
    tasks.spawn(follow_peer_urls(membership.clone(), mode.clone()));
    tasks.spawn(announce::run(membership.clone(), mode.clone(), log.clone()));
    tasks.spawn(upkeep::run(membership.clone(), log.clone()));
    tasks.spawn(labelling::run(membership.clone(), mode, log.clone()));
}

/// Updates the address book whenever the members' peer URLs change.
async fn follow_peer_urls(membership: Membership, mode: EtcdMode) {
    let mut changes = membership.raft.membership_changes();
    loop {
        membership.addresses.use_peer_urls(&membership.raft.membership(), &mode.options);
        tokio::select! {
            biased;
            Some(()) = changes.next() => {}
            () = sleep(TICK) => {}
        }
    }
}

/// Waits for the next check of a background task, which begins early if the leader changes.
async fn next_check(raft: &Raft) {
    let mut leadership = raft.leadership();
    leadership.mark_unchanged();
    tokio::select! {
        biased;
        Ok(()) = leadership.changed() => {}
        () = sleep(TICK) => {}
    }
}

impl Membership {
    /// Performs one of etcd's membership changes on the leader. The errors have etcd's texts.
    pub(super) async fn change_by_etcd_rules(&self, change: EtcdChange) -> Result<(), RequestError> {
        let members = self.confirmed_members().await?;
        let Some(mode) = self.etcd.as_ref().filter(|_| members.uses_peer_urls()) else {
            return Err(RequestError::Unavailable {
                reason: "the leader does not use peer URLs yet: try again".into(),
            });
        };
        let rules = ChangeValidator { options: &mode.options, heard_within: self.reachable_within() };
        match change.kind() {
            Kind::Add | Kind::AddLearner => {
                let rules = ChangeValidator { heard_within: self.await_voters().await, ..rules };
                let heard = self.raft.membership();
                rules.check_health_for_add(&heard, &change)?;
                self.change_settled(|members| rules.add(members, &change)).await.map(drop)
            }
            Kind::Update => self.change_settled(|members| rules::update(members, &change)).await.map(drop),
            Kind::Promote => {
                let member = rules.promote(&members, change.member_id)?;
                self.check_may_vote(member).await?;
                self.promote(member.node_id).await.map(drop)
            }
            Kind::Remove => self.remove_by_member_id(&rules, members, change.member_id).await,
            Kind::Unspecified => Err(RequestError::Invalid("the leader does not know this membership change".into())),
        }
    }

    /// Performs `mokv member add`. Unlike etcd's call, it succeeds if the member exists, so that it can be repeated.
    pub(super) async fn add_by_url(&self, request: AddMemberRequest) -> Result<cluster::Member, RequestError> {
        let url = request.rpc_addr.parse().ok().map(|url: Url| url.to_string());
        loop {
            let members = self.settled().await?;
            let has_url = |member: &Member| url.as_ref().is_some_and(|url| member.info.peer_urls().contains(url));
            let found = members
                .members
                .iter()
                .find(|member| has_url(member) || members.client_addr_of(member) == request.rpc_addr);
            match found {
                Some(member) if member.has_started() && !request.learner => {
                    self.check_may_vote(member).await?;
                    return self.promote(member.node_id).await;
                }
                Some(member) => return Ok(self.view_of(member)),
                None => {}
            }
            let kind = if request.learner { Kind::AddLearner } else { Kind::Add }.into();
            let (member_id, peer_urls) = (self.new_member_id(), vec![url.clone().ok_or_else(needs_peer_url)?]);
            self.change_by_etcd_rules(EtcdChange { kind, member_id, peer_urls }).await?;
        }
    }

    /// Returns a random ID for the label of a new member.
    pub fn new_member_id(&self) -> u64 {
        self.tasks.rng().random_range(1..=u64::MAX)
    }

    async fn remove_by_member_id(
        &self,
        rules: &ChangeValidator<'_>,
        mut members: Members,
        id: u64,
    ) -> Result<(), RequestError> {
        loop {
            let member = rules.remove(&members, id)?.node_id.to_string();
            match self.remove(RemoveMemberRequest { member, force: false }).await {
                Ok(_) | Err(RequestError::NotFound(_)) => {}
                Err(RequestError::Refused(_)) => return Err(rules::unhealthy()),
                Err(error) => return Err(error),
            }
            // Read the membership again. If the member's node has just joined, its node ID has changed.
            members = self.raft.membership();
            if members.members.iter().all(|member| member.member_id() != id) {
                return Ok(());
            }
        }
    }

    /// Returns the membership, after a majority has confirmed that this node still leads.
    async fn confirmed_members(&self) -> Result<Members, RequestError> {
        match self.raft.read_index().await {
            Ok(_) => self.settled().await,
            Err(_) if self.raft.is_leader() => Err(rules::unhealthy()),
            Err(_) => Err(leadership_changed()),
        }
    }

    /// Sends a heartbeat, and waits until every voter answers or times out. Returns the elapsed time.
    async fn await_voters(&self) -> Duration {
        let began = Instant::now();
        let have_answered = |members: Members| {
            let mut voters = members.members.iter().filter(|member| member.has_started() && !member.is_etcd_learner());
            voters.all(|voter| voter.was_heard_within(began.elapsed()))
        };
        while !have_answered(self.raft.membership()) && began.elapsed() < self.reachable_within() {
            sleep(POLL).await;
        }
        began.elapsed() + POLL
    }

    /// Returns whether this node leads, and a majority of the voters answers it.
    fn leads_majority(&self, members: &Members) -> bool {
        self.raft.is_leader() && Quorum::of(members.voters().map(|voter| self.is_reachable(voter))).can_commit()
    }

    /// Returns the first of `urls` at which the node `node_id` answers, and its answer.
    async fn find_node(&self, node_id: NodeId, urls: &[String]) -> Result<(String, IdentifyResponse), String> {
        let mut failures = Vec::new();
        for url in urls {
            match self.identify(url).await {
                Ok(node) if node.node_id == node_id => return Ok((url.clone(), node)),
                Ok(other) => failures.push(format!("another node, {}, answers at {url}", other.name)),
                Err(RequestError::Unavailable { reason }) => failures.push(reason),
                Err(error) => failures.push(error.to_string()),
            }
        }
        Err(failures.join("; "))
    }

    /// Applies `change`, unless `member` has been changed or removed since the caller read it.
    async fn change_member(&self, member: &Member, change: MembersChange) -> Result<(), RequestError> {
        let decide = |members: &Members| {
            let is_same = members.get(member.node_id).is_some_and(|now| now.info == member.info);
            Ok(if is_same { Step::Change(change.clone()) } else { Step::Done })
        };
        self.change_settled(decide).await.map(drop)
    }

    /// Returns warnings about membership problems that need an operator.
    pub fn etcd_warnings(&self) -> Vec<String> {
        let Some(mode) = &self.etcd else { return Vec::new() };
        let members = self.raft.membership();
        let mut warnings = Vec::new();
        let rival = mode.observations().rival.clone().filter(|(heard, _)| heard.elapsed() < CHANGE_TIMEOUT);
        warnings.extend(rival.map(|(_, urls)| {
            format!("another cluster at {urls} also lists this member, so clients may see two stores: stop the nodes with the outdated data")
        }));
        let Some(own) = members.get(self.node_id()).filter(|_| members.uses_peer_urls()) else { return warnings };
        let unstarted = members.members.iter().filter(|member| !member.has_started());
        warnings.extend(unstarted.map(|member| {
            format!(
                "the member at {} has not started, so it has no copy of the data: start it with an empty data \
                 directory, or run `etcdctl member remove {:x}`",
                member.info.peer_urls().join(","),
                member.member_id()
            )
        }));
        let is_known = own.info.peer_urls() == mode.options.peer_urls
            || (own.info.peer_urls() == mode.options.listed(&mode.name) && self.has_leader(&members));
        if !is_known && members.members.len() > 1 {
            let (recorded, advertised) = (own.info.peer_urls().join(","), mode.options.peer_urls.join(","));
            warnings.push(format!(
                "the cluster has this member at {recorded}, but its flags say {advertised}: restart it with the right \
                 flags, or run `etcdctl member update {:x} --peer-urls {advertised}`",
                own.member_id()
            ));
        }
        warnings
    }

    /// Returns whether this node leads a majority, or hears from a leader.
    fn has_leader(&self, members: &Members) -> bool {
        self.leads_majority(members) || self.raft.leader_contact().is_there()
    }
}
