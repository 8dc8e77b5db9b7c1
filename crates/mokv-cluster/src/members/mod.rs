//! Membership changes and leadership transfers. The leader performs them, and other nodes forward requests to it.
//!
//! A new node joins as a learner and is promoted only after catching up, so quorum never depends on an empty node.
//! Every step is idempotent, so an interrupted request can simply be retried.

pub mod claim;
pub mod etcd;
mod expected;
pub mod leave;
pub mod leave_state;
pub mod membership;
pub(crate) mod quorum;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mokv_base::types::error::RequestError;
use mokv_base::types::units;
use mokv_proto::cluster;
use mokv_proto::internal::access_rules::{Mode, Restore};
use mokv_proto::internal::admin_request::Change;
use mokv_proto::internal::{AdminRequest, AdoptRequest, IdentifyResponse, RemovedNotice};
use mokv_raft::peer::{RpcTarget, admin_error, millis};
use mokv_raft::types::{MemberInfo, NodeId};
use mokv_raft::{ChangeError, Leader, Member, Members, MembersChange, MembersState};
use mokv_store::features::{BASE_LEVEL, MANUAL_REMOVALS};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::membership::Membership;
use self::quorum::{NoQuorum, Quorum};
use crate::discovery::{NodeRole, PeerState};

/// Polling interval while waiting for a membership change to become possible.
const POLL: Duration = Duration::from_millis(20);

/// A voter counts as reachable if it has responded to the leader within this many election timeouts.
const REACHABLE_TIMEOUTS: u32 = 2;

/// Timeout for an `Identify` request. A healthy node responds much faster.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for notifying a member that it has been removed.
const TELL_TIMEOUT: Duration = Duration::from_secs(1);

/// The next step of a membership operation.
pub(crate) enum Step {
    /// The operation is complete.
    Done,
    /// Apply this change, provided that the membership is unchanged and a quorum of voters is reachable.
    Change(MembersChange),
    /// Like `Change`, for an operator's removal of `node_id`. If `is_forced`, the quorum check is skipped.
    Remove { node_id: NodeId, change: MembersChange, is_forced: bool },
    /// Wait and try again, for example because a learner is still catching up.
    Wait,
}

impl Membership {
    /// Returns the cluster members, sorted by name.
    pub fn members(&self) -> Vec<cluster::Member> {
        self.views_of(self.raft.members())
    }

    /// Returns all members, including unnamed placeholders for nodes that have not started yet.
    pub fn members_and_expected(&self) -> Vec<cluster::Member> {
        self.views_of(self.raft.membership().members)
    }

    fn views_of(&self, members: Vec<Member>) -> Vec<cluster::Member> {
        let mut members: Vec<cluster::Member> = members.iter().map(|member| self.view_of(member)).collect();
        members.sort_by(|a, b| (&a.name, a.node_id).cmp(&(&b.name, b.node_id)));
        members
    }

    /// Adds the node at `rpc_addr` to the cluster. Unless `learner` is set or the node is a read replica, it is
    /// promoted to voter once it has caught up.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. After a timeout, the node may remain a learner. Call this method again to resume.
    pub async fn add_member(
        &self,
        rpc_addr: String,
        learner: bool,
        deadline: Instant,
    ) -> Result<cluster::Member, RequestError> {
        self.change(Change::Add(cluster::AddMemberRequest { rpc_addr, learner }), deadline).await
    }

    /// Waits for a learner to catch up, then promotes it to voter. `member` is a node ID or name.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn promote_member(&self, member: &str, deadline: Instant) -> Result<cluster::Member, RequestError> {
        self.change(Change::Promote(cluster::PromoteMemberRequest { member: member.into() }), deadline).await
    }

    /// Permanently removes a member from the cluster. `member` is a node ID or name.
    ///
    /// # Errors
    ///
    /// Unless `force` is set, fails if a majority of the remaining voters cannot be reached. See [`RequestError`] for
    /// other errors.
    pub async fn remove_member(&self, member: &str, force: bool, deadline: Instant) -> Result<(), RequestError> {
        let request = cluster::RemoveMemberRequest { member: member.into(), force };
        self.change(Change::Remove(request), deadline).await.map(drop)
    }

    /// Transfers leadership and returns the new leader's ID. `member` is a node ID or name. If it is empty, the most
    /// suitable voter is chosen.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn transfer_leader(&self, member: &str, deadline: Instant) -> Result<NodeId, RequestError> {
        let request = cluster::TransferLeaderRequest { member: member.into() };
        self.change(Change::Transfer(request), deadline).await.map(|leader| leader.node_id)
    }

    /// Has the leader make `change`, and returns the member that it affects.
    pub async fn change(&self, change: Change, deadline: Instant) -> Result<cluster::Member, RequestError> {
        // Wait briefly for a leader, because an election may be in progress, for example after another membership
        // change.
        let (began, mut leadership) = (Instant::now(), self.raft.leadership());
        let elected = leadership.wait_for(|now| now.leader.is_some());
        drop(timeout_at(deadline.min(began + self.raft.answer_timeout()), elected).await);
        let (leader_id, info) = match self.raft.leader() {
            Leader::Unknown => return Err(RequestError::NoLeader { waited: began.elapsed() }),
            Leader::ThisNode => return self.change_as_leader(change, deadline).await,
            Leader::Other(leader_id, info) => (leader_id, info),
        };
        let timeout_ms = millis(deadline.saturating_duration_since(Instant::now()));
        let peer = self.peer(&RpcTarget { node_id: Some(leader_id), rpc_addr: info.rpc_addr });
        match timeout_at(deadline, peer.admin(AdminRequest { change: Some(change), timeout_ms })).await {
            Ok(Ok(response)) => Ok(response.member.unwrap_or_default()),
            Ok(Err(status)) => Err(admin_error(&status)),
            Err(_) => Err(RequestError::OutcomeUnknown { reason: "the leader did not answer in time".into() }),
        }
    }

    /// Performs a membership change on the leader.
    pub fn change_as_leader(
        &self,
        change: Change,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<cluster::Member, RequestError>> {
        Box::pin(async move {
            let before = self.raft.membership();
            let result = timeout_at(deadline, self.perform(change.clone(), deadline)).await.unwrap_or_else(|_| {
                Err(RequestError::OutcomeUnknown {
                    reason: "the membership change timed out: retry to resume it".into(),
                })
            });
            if self.needs_confirmation(&change, &before, &result) {
                self.confirm_leadership(deadline).await?;
            }
            result
        })
    }

    /// Returns whether `result` rests only on this node's own view of the cluster, as "already a voter" and "no such
    /// member" do. That view is outdated if another leader has been elected.
    fn needs_confirmation(
        &self,
        change: &Change,
        before: &Members,
        result: &Result<cluster::Member, RequestError>,
    ) -> bool {
        match (change, result) {
            (Change::Transfer(to), _) if to.member.is_empty() => false,
            (Change::Transfer(_), Ok(leader)) => leader.node_id == self.node_id(),
            (_, Ok(_)) => self.raft.membership().index() == before.index(),
            (_, Err(RequestError::NotFound(_))) => true,
            // A refused removal already says that the majority is missing, and etcd's changes are confirmed first.
            (Change::Remove(_) | Change::Etcd(_), Err(_)) => false,
            (_, Err(error)) => matches!(error, RequestError::Refused(_)) && self.raft.is_leader(),
        }
    }

    /// Waits until a majority confirms that this node leads. It keeps trying during a handover or a voter's pause, but
    /// only for half of the remaining time, so that the client can still ask another node.
    async fn confirm_leadership(&self, deadline: Instant) -> Result<(), RequestError> {
        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        while !matches!(timeout_at(deadline, self.raft.read_index()).await, Ok(Ok(_))) {
            if !self.raft.is_leader() {
                return Err(leadership_changed());
            }
            if Instant::now() >= halfway {
                let reason = "no majority has confirmed the list of members: retry, or ask another node".into();
                return Err(RequestError::Unavailable { reason });
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    async fn perform(&self, change: Change, deadline: Instant) -> Result<cluster::Member, RequestError> {
        match change {
            Change::Add(request) if self.etcd.is_some() => self.add_by_url(request).await,
            Change::Add(request) => self.add(request).await,
            Change::Promote(request) => {
                let member = find(&self.settled().await?.members, &request.member)?;
                if self.etcd.is_some() && !member.is_voter && !self.is_reachable(&member) {
                    return Err(etcd::not_in_sync());
                }
                self.check_may_vote(&member).await?;
                self.promote(member.node_id).await
            }
            Change::Remove(request) => {
                // A learner's removal has no quorum check. Fail early if isolated, so that the client asks another node.
                if find(&self.raft.members(), &request.member).is_ok_and(|member| !member.is_voter) {
                    self.confirm_leadership(deadline).await?;
                }
                self.remove(request).await
            }
            Change::Transfer(request) => self.transfer(&request.member, deadline).await,
            Change::Expect(_) if self.etcd.is_some() => Err(needs_peer_url()),
            Change::Expect(request) => self.expect(request).await,
            Change::Etcd(change) => self.change_by_etcd_rules(change).await.map(|()| cluster::Member::default()),
            Change::Leave(_) | Change::Removed(_) => {
                Err(RequestError::Invalid("this request must be sent to the affected member, not the leader".into()))
            }
        }
    }

    /// Waits until no membership change is in progress, then returns the membership.
    async fn settled(&self) -> Result<Members, RequestError> {
        loop {
            let members = self.raft.membership();
            if members.state == MembersState::Settled {
                return Ok(members);
            }
            if !self.raft.is_leader() {
                return Err(leadership_changed());
            }
            sleep(POLL).await;
        }
    }

    /// Repeatedly calls `decide` on the current membership and applies its step, until it returns `Step::Done`. If the
    /// membership changes concurrently, the step is discarded and `decide` is called again.
    ///
    /// Returns the log index of the last change made, if any. The caller must enforce a timeout.
    pub(crate) async fn change_settled(
        &self,
        mut decide: impl FnMut(&Members) -> Result<Step, RequestError>,
    ) -> Result<Option<u64>, RequestError> {
        let mut index = None;
        loop {
            let mut members = self.settled().await?;
            let (change, is_forced) = match decide(&members)? {
                Step::Done => return Ok(index),
                Step::Change(change) => (change, false),
                Step::Remove { node_id, change, is_forced } => {
                    if self.can_record_removal(&members, node_id).await {
                        members.note_removal(node_id);
                    }
                    (change, is_forced)
                }
                Step::Wait => {
                    sleep(POLL).await;
                    continue;
                }
            };
            if !is_forced && let Err(no_quorum) = self.check_quorum(&members, &change).await {
                match &change {
                    MembersChange::Voters { remove, .. } if !remove.is_empty() => {
                        return Err(refusal(&members, remove, &no_quorum));
                    }
                    // Keep retrying a promotion, because the unreachable nodes may come back.
                    _ => continue,
                }
            }
            match self.raft.change_members(&members, change).await {
                Ok(at) => index = Some(at),
                // Retry after transient errors caused by a concurrent change, a pending leadership transfer, or a brief
                // loss of quorum.
                Err(ChangeError::InProgress) => sleep(POLL).await,
                Err(ChangeError::NotLeader) if self.raft.is_leader() => sleep(POLL).await,
                Err(ChangeError::NotLeader) => return Err(leadership_changed()),
                Err(ChangeError::Refused(why)) => return Err(RequestError::Refused(why)),
                Err(ChangeError::Unknown(reason)) => return Err(RequestError::OutcomeUnknown { reason }),
            }
        }
    }

    /// Returns whether the members that remain understand the record of a removal. A member that is down keeps the
    /// feature level from rising, so an upgrade often ends with such a removal.
    async fn can_record_removal(&self, members: &Members, leaving: NodeId) -> bool {
        let others = members.members.iter().filter(|member| ![leaving, self.node_id()].contains(&member.node_id));
        let supports = async |member: &Member| {
            self.identify(&member.info.rpc_addr).await.is_ok_and(|node| node.feature_level >= MANUAL_REMOVALS)
        };
        self.store.feature_level() >= MANUAL_REMOVALS || !join_all(others.map(supports)).await.contains(&false)
    }

    async fn add(&self, request: cluster::AddMemberRequest) -> Result<cluster::Member, RequestError> {
        let rpc_addr = request.rpc_addr;
        let newcomer = self.identify(&rpc_addr).await?;
        let node_id = newcomer.node_id;
        let known = self.settled().await?;
        self.check_newcomer(&newcomer, &rpc_addr, &known)?;
        if known.get(node_id).is_none() {
            self.adopt(&newcomer, &rpc_addr, true).await?;
        }
        let info = MemberInfo::new(newcomer.name.clone(), rpc_addr.clone());
        let add = |members: &Members| {
            self.check_newcomer(&newcomer, &rpc_addr, members)?;
            match members.get(node_id) {
                Some(_) => Ok(Step::Done),
                None => Ok(Step::Change(MembersChange::AddLearner(node_id, info.clone()))),
            }
        };
        let is_new = self.change_settled(add).await?.is_some();
        self.forget_expected(&rpc_addr).await?;
        if request.learner || newcomer.never_votes {
            return self.view(node_id);
        }
        self.promote(node_id).await.map_err(|error| match error {
            RequestError::Unavailable { reason } if is_new => RequestError::OutcomeUnknown {
                reason: format!("the node was added, but may not be a voter yet: {reason}"),
            },
            error => error,
        })
    }

    /// Fetches the identity of the node at `rpc_addr`.
    pub(crate) async fn identify(&self, rpc_addr: &str) -> Result<IdentifyResponse, RequestError> {
        let peer = self.peer(&RpcTarget { node_id: None, rpc_addr: rpc_addr.to_owned() });
        peer.identify_within(IDENTIFY_TIMEOUT).await.map_err(|status| RequestError::Unavailable {
            reason: format!("no mökv node answers at {rpc_addr}: {}", status.message()),
        })
    }

    fn check_newcomer(&self, newcomer: &IdentifyResponse, rpc_addr: &str, known: &Members) -> Result<(), RequestError> {
        if let Some(member) = known.get(newcomer.node_id) {
            return match member.info.rpc_addr == rpc_addr {
                true => Ok(()),
                false => Err(RequestError::Refused(format!(
                    "node {} is already a member at {}",
                    newcomer.name, member.info.rpc_addr
                ))),
            };
        }
        self.check_welcome(newcomer)?;
        match known.members.iter().find(|member| member.info.name == newcomer.name) {
            Some(namesake) => Err(RequestError::Refused(format!(
                "a member named {} already exists (node {}, at {}): remove it first if this node replaces it",
                newcomer.name, namesake.node_id, namesake.info.rpc_addr
            ))),
            None => Ok(()),
        }
    }

    /// Checks that a node is eligible to join this cluster. Conflicts with existing members are checked separately.
    pub(crate) fn check_welcome(&self, newcomer: &IdentifyResponse) -> Result<(), RequestError> {
        if let Some(reason) = self.halted() {
            return Err(RequestError::Refused(format!("this cluster is not accepting new nodes: {reason}")));
        }
        let ours = self.data_dir.identity().cluster_id.unwrap_or_default();
        if !newcomer.cluster_id.is_empty() && newcomer.cluster_id != ours {
            return Err(RequestError::Refused(format!(
                "node {} belongs to another cluster ({}): it needs an empty data directory to join",
                newcomer.name, newcomer.cluster_id
            )));
        }
        if newcomer.feature_level < BASE_LEVEL {
            return Err(RequestError::Refused(mokv_raft::peer::too_old(&newcomer.name)));
        }
        let (theirs, used) = (newcomer.feature_level, self.store.feature_level());
        if theirs < used {
            return Err(RequestError::Refused(format!(
                "node {} runs release {}, which is too old for this cluster: it has feature level {theirs}, and the cluster uses \
                 {used}. Upgrade it to the release that the members run",
                newcomer.name, newcomer.version
            )));
        }
        if self.store.access().rules().mode() == Mode::On && !newcomer.requires_tls {
            return Err(RequestError::Refused(format!(
                "node {} accepts connections without TLS, so a client could impersonate a node and bypass permissions: restart it with \
                 --tls-dir and without tls-mode prefer",
                newcomer.name
            )));
        }
        // The cluster is waiting to be restored, so a new node must not serve its empty store. Admit the node only if it
        // can learn of the pending restore, either from its own `restore-from` setting or from the Raft log.
        if self.store.awaits_restore(self.restores) && !newcomer.restores() && self.store.restore() == Restore::None {
            let reason = format!("node {} must wait: the cluster is preparing its restore", newcomer.name);
            return Err(RequestError::Unavailable { reason });
        }
        match newcomer.leaving {
            true => Err(RequestError::Refused(format!(
                "node {} is leaving, or was removed: it needs an empty data directory to join",
                newcomer.name
            ))),
            false => Ok(()),
        }
    }

    /// Assigns this cluster's ID to a new node. Does nothing if the node already has that cluster ID.
    ///
    /// Unless an operator has added it, the node refuses a cluster that it was not meant to join.
    pub(crate) async fn adopt(
        &self,
        newcomer: &IdentifyResponse,
        rpc_addr: &str,
        by_operator: bool,
    ) -> Result<(), RequestError> {
        let cluster_id = self.data_dir.identity().cluster_id.unwrap_or_default();
        let peer = self.peer(&RpcTarget { node_id: None, rpc_addr: rpc_addr.to_owned() });
        let request = AdoptRequest { cluster_id, node_id: newcomer.node_id, by_operator: Some(by_operator) };
        peer.adopt(request).await.map(drop).map_err(|status| admin_error(&status))
    }

    /// Asks a member directly whether it is a read replica, because gossip may lack that information. Returns `None` if
    /// the member does not answer.
    async fn ask_is_replica(&self, member: &Member) -> Option<bool> {
        let node = self.identify(&member.info.rpc_addr).await.ok()?;
        (node.node_id == member.node_id).then_some(node.never_votes)
    }

    /// Refuses to promote a read replica. Relies on gossip if the member does not answer.
    async fn check_may_vote(&self, member: &Member) -> Result<(), RequestError> {
        let by_gossip = || self.role_of(member.node_id).never_votes;
        match !member.is_voter && self.ask_is_replica(member).await.unwrap_or_else(by_gossip) {
            true => Err(RequestError::Refused(format!(
                "{} is a read replica: to let it vote, restart it without the setting `voter: false`",
                member.info.name
            ))),
            false => Ok(()),
        }
    }

    pub(crate) async fn promote(&self, node_id: NodeId) -> Result<cluster::Member, RequestError> {
        let promote = |members: &Members| {
            let member = members.get(node_id).ok_or_else(|| no_member_any_more(node_id))?;
            Ok(match (member.is_voter, member.has_caught_up() && self.is_reachable(member)) {
                (true, _) => Step::Done,
                (false, false) => Step::Wait,
                (false, true) => Step::Change(MembersChange::Voters {
                    add: BTreeSet::from([node_id]),
                    remove: BTreeSet::new(),
                    keep_removed: true,
                }),
            })
        };
        self.change_settled(promote).await?;
        self.view(node_id)
    }

    async fn remove(&self, request: cluster::RemoveMemberRequest) -> Result<cluster::Member, RequestError> {
        let known = self.settled().await?;
        let leaving = find(&known.members, &request.member)?;
        let heir = if leaving.is_voter && known.voters().count() == 1 { self.heir().await } else { None };
        let view = self.view_of(&leaving);
        let node_id = leaving.node_id;
        let step = |change| Ok(Step::Remove { node_id, change, is_forced: request.force });
        let remove = |members: &Members| {
            let Some(member) = members.get(node_id) else { return Ok(Step::Done) };
            if !member.is_voter {
                return step(MembersChange::RemoveLearner(node_id));
            }
            let mut add = BTreeSet::new();
            if members.voters().count() == 1 {
                // The only voter is being removed, so promote an up-to-date learner to replace it.
                add.extend(heir.filter(|heir| members.get(*heir).is_some()));
                if add.is_empty() {
                    return Err(RequestError::Refused(format!(
                        "{} is the only member that has the data and may vote: add another node first",
                        member.info.name
                    )));
                }
            }
            step(MembersChange::Voters { add, remove: BTreeSet::from([node_id]), keep_removed: false })
        };
        if let Some(index) = self.change_settled(remove).await?.filter(|_| leaving.has_started()) {
            self.tell_removed(node_id, &leaving.info, index).await;
        }
        Ok(view)
    }

    /// Returns a learner that is ready to be promoted.
    ///
    /// Waits briefly for a learner to catch up, because a new learner can be serving clients before its first
    /// acknowledgement reaches the leader.
    async fn heir(&self) -> Option<NodeId> {
        let end = Instant::now() + self.reachable_within();
        let mut replicas = Vec::new();
        loop {
            let mut learners = self.raft.members();
            learners.retain(|member| !member.is_voter && !replicas.contains(&member.node_id));
            if learners.is_empty() || Instant::now() >= end {
                return None;
            }
            for member in learners.iter().filter(|member| self.is_reachable(member) && member.has_caught_up()) {
                match self.ask_is_replica(member).await {
                    Some(false) => return Some(member.node_id),
                    Some(true) => replicas.push(member.node_id),
                    None => {}
                }
            }
            sleep(POLL).await;
        }
    }

    /// Returns how recently a member must have responded to count as reachable.
    pub(crate) fn reachable_within(&self) -> Duration {
        REACHABLE_TIMEOUTS * self.raft.answer_timeout()
    }

    /// Returns whether `member` has responded recently. Only meaningful on the leader.
    pub(crate) fn is_reachable(&self, member: &Member) -> bool {
        member.was_heard_within(self.reachable_within())
    }

    /// Notifies a node that it is missing from the membership at log index `index`, so that it shuts down.
    ///
    /// This is best effort. A removed node is harmless even if it keeps running, because its vote no longer counts and
    /// it gets no votes while there is a leader. Autopilot notifies it again when it appears in gossip.
    pub(crate) async fn tell_removed(&self, node_id: NodeId, info: &MemberInfo, index: u64) {
        if node_id == self.node_id() {
            return self.note_left().await;
        }
        let peer = self.peer(&RpcTarget { node_id: Some(node_id), rpc_addr: info.rpc_addr.clone() });
        let notice =
            AdminRequest { change: Some(Change::Removed(RemovedNotice { index })), timeout_ms: millis(TELL_TIMEOUT) };
        drop(timeout(TELL_TIMEOUT, peer.admin(notice)).await);
    }

    async fn transfer(&self, to: &str, deadline: Instant) -> Result<cluster::Member, RequestError> {
        let grace = deadline.saturating_duration_since(Instant::now());
        if to.is_empty() {
            self.raft.hand_over(|to| !self.role_of(to.node_id).never_votes, grace).await;
        } else {
            let to = find(&self.raft.members(), to)?;
            if !to.is_voter {
                return Err(RequestError::Refused(format!("{} is a learner and can't lead", to.info.name)));
            }
            if self.role_of(to.node_id).never_votes {
                return Err(RequestError::Refused(format!("{} is a read replica and can't lead", to.info.name)));
            }
            if to.node_id != self.node_id() {
                let term = self.raft.term();
                let is_answering = self.raft.is_answering(to.node_id).await;
                if !self.raft.is_leader() || self.raft.term() != term {
                    return Err(leadership_changed());
                }
                if !is_answering {
                    let name = &to.info.name;
                    return Err(RequestError::Refused(format!(
                        "{name} does not answer and can't lead: start it, or name another voter"
                    )));
                }
                self.raft.transfer_leader(to.node_id).await;
                let mut leadership = self.raft.leadership();
                // Wait for any leader in a later term, because this node may be re-elected if the transfer fails.
                let taken = leadership.wait_for(|now| now.leader.is_some() && now.term > term);
                let taken =
                    taken.await.map_err(|_| RequestError::Unavailable { reason: "the node is stopping".into() })?;
                if let Some((_, other)) = taken.leader.as_ref().filter(|(id, _)| *id != to.node_id) {
                    let (wanted, other) = (&to.info.name, &other.name);
                    return Err(RequestError::Refused(format!(
                        "{wanted} did not take over, and {other} was elected instead"
                    )));
                }
            }
        }
        let leader = self.raft.leadership().borrow().leader.as_ref().map(|(id, _)| *id);
        match leader {
            Some(id) if to.is_empty() && id == self.node_id() => {
                Err(self.no_successor("no other voter has caught up enough to lead", "mokv member transfer-leader"))
            }
            Some(id) => self.view(id),
            None => Err(RequestError::NoLeader { waited: grace }),
        }
    }

    /// Builds the refusal of a leader that has found no successor. It gives `reason` only if this node reaches a
    /// majority, because the others may otherwise be healthy and have a new leader. It then recommends `command`.
    fn no_successor(&self, reason: &str, command: &str) -> RequestError {
        let answers = |voter: &Member| voter.node_id == self.node_id() || self.is_reachable(voter);
        let quorum = Quorum::of(self.raft.membership().voters().map(answers));
        if quorum.can_commit() {
            return RequestError::Refused(reason.into());
        }
        RequestError::Refused(format!(
            "this node reaches only {} of {} voters, fewer than a majority: start the others, or run `{command}` on one of them",
            quorum.healthy, quorum.voters
        ))
    }

    fn view_of(&self, member: &Member) -> cluster::Member {
        let leader = self.raft.leadership().borrow().leader.as_ref().map(|(id, _)| *id);
        let role = if member.is_voter { cluster::Role::Voter } else { cluster::Role::Learner };
        let NodeRole { zone, never_votes, .. } = self.role_of(member.node_id);
        cluster::Member {
            zone: zone.unwrap_or_default(),
            never_votes,
            node_id: member.node_id,
            name: member.info.name.clone(),
            rpc_addr: self.raft.membership().client_addr_of(member),
            role: role.into(),
            is_leader: leader == Some(member.node_id),
            lag: member.lag,
            last_heard_ms: member.last_heard.map(units::millis),
            gossip: peer_state_to_proto(self.gossip_of(member.node_id)).into(),
            next_rpc_addr: member.info.next_rpc_addr.clone(),
        }
    }

    pub(crate) fn view(&self, node_id: NodeId) -> Result<cluster::Member, RequestError> {
        let found = self.members_and_expected().into_iter().find(|member| member.node_id == node_id);
        found.ok_or_else(|| no_member_any_more(node_id))
    }
}

/// Finds a member by node ID, by name, or by the hexadecimal ID that etcdctl shows.
pub fn find(members: &[Member], id_or_name: &str) -> Result<Member, RequestError> {
    let id = id_or_name.parse::<NodeId>().ok();
    let found = members.iter().find(|member| Some(member.node_id) == id || member.info.name == id_or_name);
    let found = found.or_else(|| members.iter().find(|member| format!("{:x}", member.member_id()) == id_or_name));
    found.cloned().ok_or_else(|| {
        let names: Vec<&str> = members.iter().map(|member| member.info.name.as_str()).collect();
        RequestError::NotFound(format!("no member is called {id_or_name}; the members are {}", names.join(", ")))
    })
}

/// Builds the error for a removal that would leave the cluster without a quorum.
fn refusal(members: &Members, leaving: &BTreeSet<NodeId>, no_quorum: &NoQuorum) -> RequestError {
    let names: Vec<&str> = leaving.iter().filter_map(|id| members.get(*id)).map(|of| of.info.name.as_str()).collect();
    let NoQuorum { quorum, silent } = no_quorum;
    RequestError::Refused(format!(
        "without {}, only {} of {} voters would be up, fewer than a majority: no answer from {}. Start the others first, or use `mokv member remove --force`",
        names.join(", "),
        quorum.healthy,
        quorum.voters,
        silent.join(", ")
    ))
}

fn needs_peer_url() -> RequestError {
    RequestError::Refused(
        "this cluster runs under etcd's flags: give the member's peer URL, such as https://10.0.0.4:2380".into(),
    )
}

fn leadership_changed() -> RequestError {
    RequestError::Unavailable { reason: "leadership changed: retry the request".into() }
}

fn no_member_any_more(node_id: NodeId) -> RequestError {
    RequestError::NotFound(format!("node {node_id} is no longer a member"))
}

/// Converts a peer's gossip state to its protobuf representation.
pub fn peer_state_to_proto(state: Option<PeerState>) -> cluster::PeerState {
    match state {
        None => cluster::PeerState::Unknown,
        Some(PeerState::Alive) => cluster::PeerState::Alive,
        Some(PeerState::Leaving) => cluster::PeerState::Leaving,
        Some(PeerState::Left) => cluster::PeerState::Left,
        Some(PeerState::Failed) => cluster::PeerState::Failed,
    }
}
