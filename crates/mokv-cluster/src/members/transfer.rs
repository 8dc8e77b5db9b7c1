//! Chooses a successor, and transfers the leadership to it.

use mokv_base::types::error::RequestError;
use mokv_proto::cluster;
use mokv_raft::Member;
use mokv_raft::types::NodeId;
use tokio::time::{Instant, sleep};

use super::membership::Membership;
use super::quorum::Quorum;
use super::{POLL, find, leadership_changed};

impl Membership {
    /// Returns a learner that is ready to be promoted.
    ///
    /// Waits briefly for a learner to catch up, because a new learner can be serving clients before its first
    /// acknowledgement reaches the leader.
    pub(super) async fn heir(&self) -> Option<NodeId> {
        let end = Instant::now() + self.reachable_within();
        let mut replicas = Vec::new();
        loop {
            let mut learners = self.raft.members();
            learners.retain(|member| !member.is_voter && !replicas.contains(&member.node_id));
            if learners.is_empty() || Instant::now() >= end {
                return None;
            }
            for member in learners.iter().filter(|member| self.is_reachable(member) && member.may_be_promoted()) {
                match self.ask_is_replica(member).await {
                    Some(false) => return Some(member.node_id),
                    Some(true) => replicas.push(member.node_id),
                    None => {}
                }
            }
            sleep(POLL).await;
        }
    }

    pub(super) async fn transfer(&self, to: &str, deadline: Instant) -> Result<cluster::Member, RequestError> {
        let grace = deadline.saturating_duration_since(Instant::now());
        if to.is_empty() {
            self.health.hand_over(|to| !self.role_of(to.node_id).never_votes, grace).await;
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
    pub(super) fn no_successor(&self, reason: &str, command: &str) -> RequestError {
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
}
