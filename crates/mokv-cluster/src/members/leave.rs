//! Permanently removes a member from the cluster and shuts it down.
//!
//! A leave request is forwarded to the departing member, which then:
//! 1. Transfers leadership, if it is the leader, to a voter that is not leaving too.
//! 2. Requests its removal from the leader. This fails if the remaining voters would have no quorum.
//! 3. Records on disk that it has left, and exits ([`Membership::left`]).
//!
//! If the member does not respond, the leader removes it directly.
//!
//! The last member can also leave, which ends the cluster. A caller that counts on the other members rules that out with
//! `LastMember::Stays`, because they may be leaving too. Under `rejoin-after-leave`, the last member always stays.

use futures_util::future::join_all;
use mokv_base::types::error::RequestError;
use mokv_proto::cluster::RemoveMemberRequest;
use mokv_proto::internal::admin_request::Change;
use mokv_proto::internal::{AdminRequest, LeaveNotice};
use mokv_raft::Member;
use mokv_raft::peer::{RpcTarget, admin_error, millis};
use mokv_raft::types::NodeId;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::members::membership::Membership;
use crate::members::{find, no_member_any_more};
use crate::timing::POLL;

/// A member that is asked to leave must respond within half (`1 / ANSWER_PART`) of the request timeout. If it does not,
/// the leader removes it directly.
const ANSWER_PART: u32 = 2;

/// What the cluster's last member does when it is asked to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastMember {
    /// It refuses the request.
    Stays,
    /// It leaves, and the cluster ends.
    Leaves,
}

impl Membership {
    /// Makes `member` leave the cluster permanently. `member` is a node ID, a name, or an empty string for this node.
    /// `last` decides whether it may leave if it is the only member.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. If the outcome is unknown, call this method again to resume.
    pub async fn ask_to_leave(&self, member: &str, last: LastMember, deadline: Instant) -> Result<(), RequestError> {
        if member.is_empty() {
            return self.depart(last, deadline).await;
        }
        let Ok(leaving) = find(&self.raft.members(), member) else {
            // This node's list may be outdated, so let the leader decide whether the member exists.
            return self.remove_member(member, false, deadline).await;
        };
        if leaving.node_id == self.node_id() {
            return self.depart(last, deadline).await;
        }
        let limit = deadline.saturating_duration_since(Instant::now()) / ANSWER_PART;
        let target = RpcTarget { node_id: Some(leaving.node_id), rpc_addr: leaving.info.rpc_addr.clone() };
        let request = AdminRequest { change: Some(Change::Leave(LeaveNotice {})), timeout_ms: millis(limit) };
        let asked = timeout_at(Instant::now() + limit, self.peer(&target).admin(request)).await;
        match asked.map(|answer| answer.map_err(|status| admin_error(&status))) {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error @ (RequestError::Refused(_) | RequestError::NotFound(_) | RequestError::Invalid(_)))) => {
                Err(error)
            }
            // The member is down or cannot reach the leader, so remove it directly.
            Ok(Err(_)) | Err(_) => match self.remove_member(&leaving.node_id.to_string(), false, deadline).await {
                Err(RequestError::NotFound(_)) => self.check_gone(&leaving, deadline).await,
                removed => removed,
            },
        }
    }

    /// Checks that `member`, which the leader does not know, has really left. If this node's list is outdated, `member`
    /// may have left long ago, and the caller may mean a new node of the same name.
    async fn check_gone(&self, member: &Member, deadline: Instant) -> Result<(), RequestError> {
        let end = deadline.min(Instant::now() + self.reachable_within());
        while self.raft.membership().get(member.node_id).is_some() {
            if Instant::now() >= end {
                let reason = "this node's list of members is outdated: ask another node".into();
                return Err(RequestError::Unavailable { reason });
            }
            sleep(POLL).await;
        }
        let has_namesake = self.raft.members().iter().any(|other| other.info.name == member.info.name);
        if has_namesake { Err(no_member_any_more(member.node_id)) } else { Ok(()) }
    }

    /// Permanently removes this node from its cluster, even if it is the last member. On success,
    /// [`Membership::left`] completes.
    ///
    /// # Errors
    ///
    /// See [`RequestError`]. If the node was not removed, it keeps running as a member.
    pub async fn leave(&self, deadline: Instant) -> Result<(), RequestError> {
        self.depart(LastMember::Leaves, deadline).await
    }

    async fn depart(&self, last: LastMember, deadline: Instant) -> Result<(), RequestError> {
        loop {
            let Some(_leaving) = self.leave_state.begin() else {
                // Another leave request is already in progress, so wait for its result.
                match timeout_at(deadline, self.leave_state.settled()).await {
                    Ok(true) => return Ok(()),
                    Ok(false) => continue,
                    Err(_) => return Err(unfinished()),
                }
            };
            timeout_at(deadline, self.leave_membership(last, deadline)).await.unwrap_or_else(|_| Err(unfinished()))?;
            self.note_left().await;
            return Ok(());
        }
    }

    /// Completes when this node learns that it has left or been removed from the cluster. The process must then exit,
    /// and cannot be restarted with the same data directory.
    pub async fn left(&self) {
        self.leave_state.left().await;
    }

    /// Records that this node is no longer a member, which triggers its shutdown.
    pub(crate) async fn note_left(&self) {
        tracing::warn!("this node has left the cluster or was removed from it; shutting down");
        self.leave_state.finish().await;
    }

    /// Handles the leader's notification that the log entry at `index` removed this node.
    pub async fn note_removed(&self, index: u64) -> Result<(), RequestError> {
        let members = self.raft.membership();
        // Reject a stale notification if this node has since been added back.
        if members.index() > index && members.get(self.node_id()).is_some() {
            return Err(RequestError::Refused("ignoring a stale removal notice: this node has since rejoined".into()));
        }
        self.note_left().await;
        Ok(())
    }

    fn check_may_end_cluster(&self, last: LastMember, name: &str) -> Result<(), RequestError> {
        if self.rejoins_after_leave {
            return Err(RequestError::Refused(format!(
                "{name} stays, because it is the last member, and `rejoin-after-leave` would delete the only copy of \
                 the data. To end the cluster, stop the node"
            )));
        }
        match last {
            LastMember::Leaves => Ok(()),
            LastMember::Stays => Err(RequestError::Refused(format!(
                "{name} stays, because it is the last member now. To end the cluster, run `mokv leave` for it again"
            ))),
        }
    }

    /// Returns the other voters that are reachable and have not reported that they are leaving.
    ///
    /// Only these voters should take over the leadership. Two leaving voters would pass it back and forth, and neither
    /// would lead long enough to remove the other.
    async fn staying_voters(&self, members: &[Member]) -> Vec<NodeId> {
        let others = members.iter().filter(|member| member.is_voter && member.node_id != self.node_id());
        let asked = others.filter(|member| self.is_reachable(member)).map(|member| async move {
            let answer = timeout(self.raft.answer_timeout(), self.identify(&member.info.rpc_addr)).await;
            let is_leaving = matches!(answer, Ok(Ok(node)) if node.leaving);
            (!is_leaving).then_some(member.node_id)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn leave_membership(&self, last: LastMember, deadline: Instant) -> Result<(), RequestError> {
        // Give the other voters time to respond, because a newly elected leader has not heard from them yet.
        let answers_due = Instant::now() + self.reachable_within();
        loop {
            let members = self.raft.members();
            if members.is_empty() {
                return Err(RequestError::Refused("this node is not a member of any cluster".into()));
            }
            if members.iter().all(|member| member.node_id == self.node_id()) {
                return self.check_may_end_cluster(last, &members[0].info.name);
            }
            if !self.raft.is_leader() {
                let request = RemoveMemberRequest { member: self.node_id().to_string(), force: false };
                match self.change(Change::Remove(request), deadline).await {
                    Ok(_) | Err(RequestError::NotFound(_)) => return Ok(()),
                    Err(error @ (RequestError::Refused(_) | RequestError::Invalid(_))) => return Err(error),
                    // Retry, because the leader is unavailable or has just changed.
                    Err(_) => sleep(POLL).await,
                }
                continue;
            }
            let mut voters = members.iter().filter(|member| member.is_voter && member.node_id != self.node_id());
            let are_answers_pending = voters.clone().next().is_some() && Instant::now() < answers_due;
            if are_answers_pending || voters.any(|member| self.is_reachable(member)) {
                let grace = self.raft.answer_timeout();
                let staying = self.staying_voters(&members).await;
                self.health.hand_over(|to| staying.contains(&to.node_id), grace).await;
                // Pause to avoid a busy loop, because `hand_over` returns immediately if no voter can take over.
                sleep(POLL).await;
            } else if let Some(heir) = self.heir().await {
                match self.promote(heir).await {
                    // If the chosen learner has left in the meantime, the next iteration chooses again.
                    Ok(_) | Err(RequestError::NotFound(_)) => {}
                    Err(error) => return Err(error),
                }
            } else {
                return Err(self.no_successor(
                    "no other member may vote and has caught up enough to lead, so leaving would make the data unavailable",
                    "mokv member remove",
                ));
            }
        }
    }
}

fn unfinished() -> RequestError {
    RequestError::OutcomeUnknown { reason: "timed out while leaving the cluster: retry to resume".into() }
}
