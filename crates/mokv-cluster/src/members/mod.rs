//! Membership changes and leadership transfers. The leader performs them, and other nodes forward requests to it.
//!
//! A new node joins as a learner and is promoted only after catching up, so quorum never depends on an empty node.
//! Every step is idempotent, so an interrupted request can simply be retried.
//!
//! This file runs a change step by step. `add.rs`, `remove.rs` and `transfer.rs` decide what the steps are.

mod add;
pub mod claim;
pub mod etcd;
mod expected;
pub mod leave;
pub mod leave_state;
mod listing;
pub mod membership;
pub(crate) mod quorum;
mod remove;
mod transfer;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use mokv_base::types::error::RequestError;
use mokv_proto::cluster;
use mokv_proto::internal::AdminRequest;
use mokv_proto::internal::admin_request::Change;
use mokv_raft::peer::{RpcTarget, admin_error, millis};
use mokv_raft::types::NodeId;
use mokv_raft::{ChangeError, Leader, Member, Members, MembersChange, MembersState};
use mokv_store::features::MANUAL_REMOVALS;
use tokio::time::{Instant, sleep, timeout_at};

pub use self::listing::peer_state_to_proto;
use self::membership::Membership;
use self::quorum::NoQuorum;
use crate::timing::POLL;

/// A voter counts as reachable if it has responded to the leader within this many election timeouts.
const REACHABLE_TIMEOUTS: u32 = 2;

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

    /// Returns how recently a member must have responded to count as reachable.
    pub(crate) fn reachable_within(&self) -> Duration {
        REACHABLE_TIMEOUTS * self.raft.answer_timeout()
    }

    /// Returns whether `member` has responded recently. Only meaningful on the leader.
    pub(crate) fn is_reachable(&self, member: &Member) -> bool {
        member.was_heard_within(self.reachable_within())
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
