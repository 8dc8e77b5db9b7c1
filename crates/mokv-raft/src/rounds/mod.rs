//! Confirmation rounds, which get a read index in one round trip on any node.
//!
//! The reading node asks the leader for its mark, and at the same time asks enough voters whether the leader's term is
//! still theirs. If a majority confirms, no later leader had been elected when the round began. The mark then covers
//! every write that was acknowledged before.

pub(crate) mod streams;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::types::NodeId;
use mokv_proto::internal::{ConfirmRequest, ConfirmResponse, LeaderMark, LogId};
use mokv_store::Position;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use self::streams::Answers;
use crate::{Raft, leader_changed};

/// Once the leader has answered, a follower waits for the other voters as long again, plus this time. The follower may
/// be cut off from voters that the leader still reaches.
const STRAGGLERS: Duration = Duration::from_millis(5);

/// The answers that one round has received.
#[derive(Debug, Default)]
struct Tally {
    confirmed: BTreeSet<NodeId>,
    promised: BTreeSet<NodeId>,
    leader: Option<LeaderMark>,
    /// The last entry that the leader had applied when it answered.
    applied: Option<LogId>,
}

impl Tally {
    fn count(&mut self, from: NodeId, answer: ConfirmResponse) {
        self.confirmed.extend(answer.confirmed.then_some(from));
        self.promised.extend(answer.promised.then_some(from));
        if answer.leader.is_some() {
            (self.leader, self.applied) = (answer.leader, answer.applied);
        }
    }

    /// Returns the leader's answer if `nodes` are a majority of the voters that it names.
    fn backed_by(&self, nodes: &BTreeSet<NodeId>) -> Option<&LeaderMark> {
        self.leader.as_ref().filter(|leader| {
            let backing = leader.voters.iter().filter(|voter| nodes.contains(voter)).count();
            2 * backing > leader.voters.len() || mutant!(MinorityConfirms)
        })
    }
}

impl Raft {
    /// Runs a confirmation round, and returns the entry that a linearizable read must wait for. Returns `None` if the
    /// round fails, for example while the membership changes. The caller then asks the leader for
    /// [`Raft::read_index`].
    pub async fn confirmed_mark(&self) -> Option<LogId> {
        let tally = self.round(Duration::ZERO).await?;
        let leader = tally.backed_by(&tally.confirmed)?;
        if let Some(applied) = tally.applied.filter(|applied| !self.applied.borrow().covers(*applied)) {
            self.learn_commit(&applied);
        }
        self.commit_early(leader);
        leader.mark
    }

    /// Asks the voters for promises, and takes or extends the read lease if a majority makes them.
    pub async fn renew_lease(&self) {
        let Some((began, promise)) = self.term_state.begin_lease_round() else { return };
        let Some(tally) = self.round(promise).await else { return };
        if let Some(leader) = tally.backed_by(&tally.promised) {
            self.term_state.grant_lease(leader, began);
        }
    }

    /// Answers another node's confirmation round. See [`TermState::confirm`](crate::TermState::confirm).
    pub fn confirm(&self, request: &ConfirmRequest, may_promise: bool) -> ConfirmResponse {
        let answer = self.term_state.confirm(request, may_promise);
        assert!(
            answer.confirmed || (!answer.promised && answer.leader.is_none()),
            "a node vouches only for its own term"
        );
        let applied = answer.leader.as_ref().and_then(|_| self.applied.borrow().applied);
        // A leader that has been deposed meanwhile may have applied entries of a later term.
        let applied = applied.filter(|applied| applied.term == request.term);
        ConfirmResponse { applied: applied.map(|Position { term, index }| LogId { term, index }), ..answer }
    }

    /// Collects answers until a majority has confirmed the term. To renew the lease, pass a non-zero `promise`. The round
    /// then waits until a majority has promised to respect the lease for that long.
    async fn round(&self, promise: Duration) -> Option<Tally> {
        let leader = self.leadership.borrow().leader.as_ref()?.0;
        let request = ConfirmRequest {
            term: self.term_state.term(),
            number: self.rounds.fetch_add(1, Ordering::Relaxed),
            promise_us: u64::try_from(promise.as_micros()).ok()?,
        };
        let (began, mut tally) = (Instant::now(), Tally::default());
        tally.count(self.node_id, self.term_state.confirm(&request, false));
        if leader == self.node_id && tally.leader.is_none() {
            return None;
        }
        // Count the leader as having promised, because it drops its lease whenever its term changes.
        tally.promised.extend((!promise.is_zero()).then_some(self.node_id));
        let (sender, mut answers) = mpsc::unbounded_channel();
        self.ask_voters(leader, request, sender)?;
        let counting = async {
            let mut deadline = began + self.answer_timeout();
            while tally.backed_by(if promise.is_zero() { &tally.confirmed } else { &tally.promised }).is_none() {
                let (from, answer) = timeout_at(deadline, answers.recv()).await.ok()??;
                debug_assert_ne!(from, self.node_id, "a node answers its own round without a call");
                tally.count(from, answer);
                if from == leader {
                    tally.leader.as_ref()?;
                    deadline = deadline.min(began + 2 * began.elapsed() + STRAGGLERS);
                }
            }
            Some(tally)
        };
        tokio::select! {
            biased;
            tally = counting => tally,
            () = leader_changed(self.leadership(), leader) => None,
        }
    }

    /// Sends `request` to the voters whose answers this node needs. Returns `None` if they cannot be a majority with the
    /// leader among them.
    fn ask_voters(&self, leader: NodeId, request: ConfirmRequest, answers: Answers) -> Option<()> {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let membership = stored.membership();
        let voters = membership.get_joint_config().last()?;
        let votes = voters.contains(&self.node_id);
        let leader_suffices = votes && leader != self.node_id && voters.len() <= 3;
        let (mut reached, mut has_leader) = (usize::from(votes), leader == self.node_id);
        // Skip voters that do not answer pings. Counting them could make a majority seem reachable while the stream to
        // a healthy voter is still opening. The read would then wait for answers that never come.
        let is_heard = |voter: &&NodeId| !self.links.is_silent(**voter);
        let needed = voters.iter().filter(|voter| **voter != self.node_id && (**voter == leader || !leader_suffices));
        for voter in needed.filter(is_heard) {
            if self.round_streams.ask(*voter, &membership.get_node(voter)?.rpc_addr, request, &answers) {
                reached += 1;
                has_leader |= *voter == leader;
            }
        }
        (has_leader && 2 * reached > voters.len()).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_needs_the_leader_and_a_majority_of_its_voters() {
        let yes = || ConfirmResponse { confirmed: true, ..ConfirmResponse::default() };
        let leader = LeaderMark { voters: vec![1, 2, 3, 4, 5], ..LeaderMark::default() };
        let is_confirmed = |answers: &[(NodeId, ConfirmResponse)]| {
            let mut tally = Tally::default();
            answers.iter().for_each(|(from, answer)| tally.count(*from, answer.clone()));
            tally.backed_by(&tally.confirmed).is_some()
        };
        let from_leader = (1, ConfirmResponse { leader: Some(leader), ..yes() });
        assert!(is_confirmed(&[(2, yes()), (3, yes()), from_leader.clone()]));
        assert!(!is_confirmed(&[(2, yes()), (3, yes()), (4, yes())]));
        assert!(!is_confirmed(&[from_leader, (2, yes()), (2, yes()), (6, yes()), (3, ConfirmResponse::default())]));
    }
}
