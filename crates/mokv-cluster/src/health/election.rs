//! Fast failover: replaces a leader that the verdict calls absent, without waiting for the election timeout.
//!
//! The follower grants votes immediately, and starts an election as soon as a majority agrees. A fault on one
//! follower's side therefore replaces no leader.

use std::future::ready;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::backoff::Backoff;
use mokv_base::types::majority;
use mokv_proto::internal::{Vote, VoteRequest, VoteResponse};
use mokv_raft::peer::{ConnectionClass, RpcTarget};
use mokv_raft::types::{LogId, log_id_from_proto, log_id_to_proto};
use mokv_raft::{Parts, Replacement};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::handle::Health;
use super::observe::with_distance;
use super::timing::{ASK_TIMEOUT, CHECK_INTERVAL, RETRY_MIN};
use super::verdict::{Absence, Cause, Verdict};

impl Health {
    /// Stands for election whenever the verdict says so.
    pub(super) async fn campaign(&self) {
        let mut verdicts = self.verdicts();
        let may_stand = |now: &Verdict| now.absence.as_ref().is_some_and(|absence| absence.may_stand);
        while let Ok(Some(absence)) = verdicts.wait_for(may_stand).await.map(|now| now.absence.clone()) {
            tokio::select! {
                biased;
                _ = verdicts.wait_for(|now| now.absence.as_ref() != Some(&absence)) => {}
                () = self.stand_against(&absence) => {}
            }
        }
    }

    /// Keeps asking for pre-votes. Backs off between attempts, because the fault may be on this node.
    async fn stand_against(&self, absence: &Absence) {
        let Parts { raft, caller, .. } = &self.0.parts;
        let goes_first = |voter: &&_| **voter < caller.node_id && **voter != absence.vote.node_id;
        let rank = raft.links().all().keys().filter(goes_first).count();
        sleep(RETRY_MIN * u32::try_from(rank).unwrap_or(u32::MAX)).await;
        let mut backoff = Backoff::new(RETRY_MIN, CHECK_INTERVAL);
        loop {
            if self.wins_pre_vote(absence).await {
                let Absence { vote, reason, is_unfit, .. } = absence.clone();
                raft.note_replacement(Replacement { term: vote.term, reason, is_unfit });
                raft.stand_for_election_at_once().await;
            }
            drop(timeout(backoff.pause(), self.0.is_ahead.notified()).await);
        }
    }

    /// Asks the other voters once, and returns whether a majority would elect this node now.
    async fn wins_pre_vote(&self, absence: &Absence) -> bool {
        let parts @ Parts { raft, caller, log, peers, .. } = &self.0.parts;
        let may_ask = self.absent_leader().is_some() && !raft.is_election_open();
        if !may_ask || !self.0.favourite.locked().may_ask(Instant::now()) {
            return false;
        }
        let (members, term) = (raft.membership(), raft.term() + 1);
        let request = VoteRequest {
            vote: Some(Vote { term, node_id: caller.node_id, committed: false }),
            last_log_id: log.last().as_ref().map(log_id_to_proto),
            pre_vote: true,
            ..VoteRequest::default()
        };
        // A node that has just started must connect first.
        let patience = if absence.cause == Cause::NotSinceStart { self.0.timing.election_min } else { ASK_TIMEOUT };
        let others = members.voters().filter(|voter| ![caller.node_id, absence.vote.node_id].contains(&voter.node_id));
        let asked = others.map(|voter| async move {
            let target = RpcTarget { node_id: Some(voter.node_id), rpc_addr: voter.info.rpc_addr.clone() };
            let peer = peers.peer(caller, &target, ConnectionClass::Heartbeat);
            let answer = timeout(with_distance(parts, voter.node_id, patience), peer.vote(request)).await;
            matches!(answer, Ok(Ok(answer)) if answer.granted)
        });
        let needed = majority(members.voters().count()) - 1;
        let grants = asked.collect::<FuturesUnordered<_>>().filter(|granted| ready(*granted));
        let has_majority = grants.take(needed).count().await == needed;
        // Discard the pre-votes if the term has risen since they were requested.
        has_majority && term > raft.term_state().term() && self.0.favourite.locked().may_stand(Instant::now())
    }

    /// Answers a pre-vote request while the leader is absent. Unlike in a normal pre-vote, this node may grant the
    /// request even if it has had a recent heartbeat from the leader.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if Raft has stopped.
    pub async fn would_vote(&self, request: &VoteRequest) -> Result<VoteResponse, Status> {
        let raft = &self.0.parts.raft;
        let suspect = self.absence().filter(|(_, cause)| *cause == Cause::Suspected);
        *self.0.held_back.locked() = suspect.map(|(vote, _)| (vote, Instant::now() + self.0.timing.patience));
        // Count the entries that were on their way into the log, because they would cost the candidate the real vote.
        let last = raft.last_accepted().await?;
        let vote = raft.greeting(0).vote;
        let candidate = request.vote.map_or(0, |vote| vote.node_id);
        let theirs = request.last_log_id.as_ref().map(log_id_from_proto);
        if theirs < last {
            self.0.is_ahead.notify_one();
        }
        let granted = is_better(request, vote.as_ref(), last)
            && self.0.favourite.locked().is(candidate, theirs > last, Instant::now());
        Ok(VoteResponse { vote, granted, last_log_id: last.as_ref().map(log_id_to_proto) })
    }

    /// Returns when this node will stop delaying append requests from `leader`, or `None` if it is not delaying them.
    /// During a pre-vote, new entries could make this node's log longer than the candidate's, and cost the candidate
    /// this node's vote.
    pub fn holds_back(&self, leader: Option<Vote>) -> Option<Instant> {
        let (suspect, until) = (*self.0.held_back.locked())?;
        (Some(suspect) == leader && Instant::now() < until && !mutant!(SuspectKeepsAppending)).then_some(until)
    }
}

/// Returns whether the candidate qualifies for this node's vote: its term must be higher, and its log must be at least
/// as up to date. Unlike a normal vote, this check ignores any recent heartbeat from the leader.
fn is_better(request: &VoteRequest, vote: Option<&Vote>, last: Option<LogId>) -> bool {
    let term = vote.map_or(0, |vote| vote.term);
    request.vote.is_some_and(|asked| asked.term > term) && request.last_log_id.as_ref().map(log_id_from_proto) >= last
}

#[cfg(test)]
mod tests {
    use mokv_raft::types::log_id;

    use super::*;

    #[test]
    fn vote_requires_higher_term_and_up_to_date_log() {
        let request = |term, last: Option<(u64, u64)>| VoteRequest {
            vote: Some(Vote { term, node_id: 2, committed: false }),
            last_log_id: last.map(|(term, index)| log_id_to_proto(&log_id(term, index))),
            ..VoteRequest::default()
        };
        let vote = Vote { term: 5, node_id: 1, committed: true };
        let is_better = |request: &VoteRequest| is_better(request, Some(&vote), Some(log_id(5, 10)));
        assert!(is_better(&request(6, Some((5, 10)))) && is_better(&request(6, Some((5, 11)))));
        assert!(!is_better(&request(5, Some((5, 10)))), "the term is taken");
        assert!(!is_better(&request(6, Some((5, 9)))) && !is_better(&request(6, Some((4, 99)))));
        assert!(!is_better(&request(6, None)) && !is_better(&VoteRequest::default()));
    }
}
