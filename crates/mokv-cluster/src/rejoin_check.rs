//! Startup check that protects the cluster from a node whose disk was rolled back or copied.
//!
//! A starting node sends its incarnation to every member. A member that knows a later incarnation rejects the node as
//! an outdated copy. The responses also contain:
//! - The last entry that the node acknowledged to the leader. If that entry is missing from its disk, the node exits.
//! - The member's latest vote. The node may have lost its own vote, so it neither grants a vote nor wins an
//!   election in that term or earlier. The identity file keeps that term for later starts.
//!
//! Until all members respond or the check times out, the node does not vote, campaign, confirm reads or accept entries.
//! The timeout is shorter than an election timeout, so unreachable members don't delay elections.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::environment::mutants::mutant;
use mokv_base::problems::{self, Problem};
use mokv_proto::internal::{GreetRequest, GreetResponse, Vote, VoteRequest, VoteResponse};
use mokv_raft::identity::DataDir;
use mokv_raft::identity::incarnation::REMEDY;
use mokv_raft::peer::{Caller, ConnectionClass, RpcTarget};
use mokv_raft::types::{LogId, NodeId, log_id_from_proto};
use mokv_raft::{Member, Parts, RaftOptions};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Delay before retrying an unreachable member, which may still be starting.
const RETRY: Duration = Duration::from_millis(50);

/// At startup, a node waits up to half (`1 / PATIENCE_PART`) of the minimum election timeout for the other members to
/// respond.
const PATIENCE_PART: u32 = 2;

/// Inputs and timeouts of the rejoin check.
struct Check {
    parts: Parts,
    /// The last entry on disk at startup, whether in the log or in a snapshot.
    last: Option<LogId>,
    /// Maximum time to wait for responses from the other members.
    patience: Duration,
}

/// Handle to the startup check that verifies this node's disk state with the other members. Cheap to clone.
#[derive(Clone)]
pub struct RejoinCheck {
    state: watch::Receiver<State>,
    caller: Caller,
}

#[derive(Debug, Clone, Default)]
struct State {
    /// Maps each member that has responded to whether it is the leader.
    answers: BTreeMap<NodeId, bool>,
    /// The newest Raft vote (a term and a candidate) that another member has reported. Its initial term is the one that
    /// an earlier start of this node saved.
    newest_vote: Option<Vote>,
    is_over: bool,
}

impl State {
    fn reported_term(&self) -> u64 {
        self.newest_vote.map_or(0, |vote| vote.term)
    }
}

impl RejoinCheck {
    /// Starts checking with the other members that this node's disk has not been rolled back. `last` is the last entry
    /// on disk, in either the log or a snapshot.
    ///
    /// This node cannot start an election until the check calls
    /// [`Raft::allow_elections`](mokv_raft::Raft::allow_elections).
    pub fn start(parts: &Parts, last: Option<LogId>, timeouts: &RaftOptions) -> Self {
        let check = Check { parts: parts.clone(), last, patience: timeouts.election_timeout_min / PATIENCE_PART };
        let reported_term = parts.data_dir.identity().reported_term.filter(|_| !mutant!(ReportedTermForgotten));
        let newest_vote = reported_term.map(|term| Vote { term, node_id: parts.caller.node_id, committed: false });
        let (publish, state) = watch::channel(State { newest_vote, ..State::default() });
        parts.tasks.spawn(save_reported_terms(parts.data_dir.clone(), parts.raft.term(), state.clone()));
        parts.tasks.spawn(check.introduce(publish));
        Self { state, caller: parts.caller.clone() }
    }

    /// Waits until all members have responded to the rejoin check or the check has timed out.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if the cluster has rejected this node, even if that happened during the wait.
    pub async fn over(&self) -> Result<(), Status> {
        // Ignore a closed channel, which only means that the node is shutting down.
        drop(self.state.clone().wait_for(|state| state.is_over).await);
        self.caller.check_takes_part()
    }

    /// Waits until a member reports that it is the leader.
    pub async fn leader_found(&self) {
        let found = self.state.clone().wait_for(|state| state.answers.values().any(|leads| *leads)).await.is_ok();
        if !found {
            std::future::pending::<()>().await;
        }
    }

    /// Checks whether `leader` is outdated, which it is if another member reported a higher term when this node
    /// started. If so, returns that member's vote.
    ///
    /// The caller must reject an outdated leader. This node may have voted for a newer leader and then lost that vote
    /// in a disk rollback. Following the old leader would make this node part of two leaders' quorums.
    pub fn higher_vote(&self, leader: Option<&Vote>) -> Option<Vote> {
        self.state.borrow().newest_vote.filter(|newest| leader.is_none_or(|leader| leader.term < newest.term))
    }

    /// Returns a rejection if this node may already have voted in the requested term. This prevents a double vote if a
    /// disk rollback erased the first one.
    pub fn refusal(&self, request: &VoteRequest, own_term: u64) -> Option<VoteResponse> {
        let newest = self.state.borrow().newest_vote?;
        let asked = request.vote.as_ref().map_or(0, |vote| vote.term);
        // Include the latest known vote in the rejection, so that the candidate retries with a higher term.
        let is_open = asked <= newest.term && own_term <= newest.term;
        is_open.then_some(VoteResponse { vote: Some(newest), granted: false, last_log_id: None })
    }
}

impl Check {
    async fn introduce(self, publish: watch::Sender<State>) {
        let own_term = self.parts.raft.term();
        let members = self.parts.raft.members();
        let others: Vec<_> = members.iter().filter(|member| member.node_id != self.parts.caller.node_id).collect();
        if others.iter().any(|member| member.is_voter) && !mutant!(FirstVoteUnasked) {
            let asking = join_all(others.iter().map(|member| self.greet(member, own_term, &publish)));
            if timeout(self.patience, asking).await.is_err() {
                let answers = publish.borrow().answers.len();
                tracing::info!(
                    answers,
                    members = others.len(),
                    "some members did not respond to the startup check; continuing without them"
                );
            }
        }
        publish.send_modify(|state| state.is_over = true);
        if self.parts.caller.check_takes_part().is_ok() {
            let reported_term = publish.borrow().reported_term();
            self.parts.raft.term_state().note_reported_term(reported_term);
            self.parts.raft.allow_elections();
        }
    }

    /// Sends a `Greet` request to `member`, retrying until it responds, and records the response.
    async fn greet(&self, member: &Member, own_term: u64, publish: &watch::Sender<State>) {
        let target = RpcTarget { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
        let peer = self.parts.peers.peer(&self.parts.caller, &target, ConnectionClass::Forward);
        let answer = loop {
            match peer.greet(GreetRequest { node_id: self.parts.caller.node_id }).await {
                Ok(answer) => break answer,
                Err(status) => {
                    tracing::debug!(member = member.node_id, %status, "startup check request failed; retrying")
                }
            }
            sleep(RETRY).await;
        };
        if let Some(lost) = lost(&answer, own_term, self.last) {
            self.parts.caller.starts.refuse(&format!(
                "this data directory went back in time: the leader (node {}) received acknowledgements up to entry {lost}, \
                 but the last entry on disk is {}. {REMEDY}",
                member.node_id,
                self.last.map_or_else(|| "none".into(), |last| last.to_string()),
            ));
        }
        publish.send_modify(|state| {
            let newest = |vote: &Option<Vote>| vote.map(|vote| (vote.term, vote.committed));
            if newest(&answer.vote) > newest(&state.newest_vote) {
                state.newest_vote = answer.vote;
            }
            state.answers.insert(member.node_id, answer.leads);
        });
    }
}

/// Saves the highest term that other members report, whenever it exceeds `known`. After a restart, this node then knows
/// that term even if those members are unreachable.
///
/// Runs as a separate task, so that a slow disk does not delay the startup check.
async fn save_reported_terms(data_dir: DataDir, mut known: u64, mut state: watch::Receiver<State>) {
    while let Ok(term) = state.wait_for(|state| state.reported_term() > known).await.map(|state| state.reported_term())
    {
        known = term;
        if let Err(error) = data_dir.amend(|identity| identity.reported_term = Some(term)).await {
            problems::report(Problem::Disk, format_args!("cannot write the identity file: {error}"));
        }
    }
}

/// Detects lost log entries. If the last entry that this node acknowledged to the leader is missing from disk, returns
/// that entry's ID.
///
/// The check is skipped if this node has persisted a higher term than the leader's, because a newer leader may have
/// legitimately truncated the entry.
fn lost(answer: &GreetResponse, own_term: u64, last: Option<LogId>) -> Option<LogId> {
    let term = answer.vote.as_ref()?.term;
    let matched = answer.matched.as_ref().map(log_id_from_proto)?;
    (own_term <= term && last < Some(matched)).then_some(matched)
}

#[cfg(test)]
mod tests {
    use mokv_raft::peer::test_caller as caller;
    use mokv_raft::types::{log_id, log_id_to_proto};

    use super::*;

    fn vote(term: u64) -> Option<Vote> {
        Some(Vote { term, node_id: 2, committed: true })
    }

    #[test]
    fn missing_acknowledged_entry_is_detected() {
        let answer =
            |term| GreetResponse { vote: vote(term), matched: Some(log_id_to_proto(&log_id(5, 100))), leads: true };
        let lost_of = |term, own_term, last| lost(&answer(term), own_term, last);
        assert_eq!(lost_of(5, 5, Some(log_id(5, 100))), None);
        assert_eq!(lost_of(5, 5, Some(log_id(5, 99))), Some(log_id(5, 100)));
        assert_eq!(lost_of(5, 4, Some(log_id(4, 99))), Some(log_id(5, 100)), "the term was also lost");
        assert_eq!(lost_of(5, 5, None), Some(log_id(5, 100)));
        // A missing entry is not data loss if a leader with a higher term may have truncated it.
        assert_eq!(lost_of(5, 6, Some(log_id(5, 99))), None);
        assert_eq!(lost(&GreetResponse { vote: vote(5), ..GreetResponse::default() }, 5, None), None);
    }

    #[test]
    fn no_vote_is_granted_in_a_term_that_others_know() {
        let newest_vote = vote(5);
        let (_, state) = watch::channel(State { newest_vote, is_over: true, ..State::default() });
        let rejoin_check = RejoinCheck { state, caller: caller(1, &[11]) };
        let asked = |term| VoteRequest { vote: vote(term), ..VoteRequest::default() };
        let refusal = rejoin_check.refusal(&asked(5), 4).expect("refused");
        assert_eq!((refusal.granted, refusal.vote), (false, newest_vote));
        assert!(rejoin_check.refusal(&asked(4), 5).is_some());
        assert!(rejoin_check.refusal(&asked(6), 5).is_none(), "a later term");
        assert!(rejoin_check.refusal(&asked(5), 6).is_none(), "the persisted term is already higher");
        assert_eq!(rejoin_check.higher_vote(vote(5).as_ref()), None);
        assert_eq!(rejoin_check.higher_vote(vote(4).as_ref()), newest_vote);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_node_waits_for_the_check() {
        let (publish, state) = watch::channel(State::default());
        let rejoin_check = RejoinCheck { state, caller: caller(1, &[11]) };
        timeout(Duration::from_secs(60), rejoin_check.over()).await.expect_err("it waits");
        publish.send_modify(|state| state.is_over = true);
        rejoin_check.over().await.expect("the node may vote");
        rejoin_check.caller.starts.refuse("an old copy");
        rejoin_check.over().await.expect_err("the node is refused");
    }
}
