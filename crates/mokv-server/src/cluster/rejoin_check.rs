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
//!
//! Below feature level [`NO_LEASES`], the leader may run release `ccf250a`, which serves lease reads for
//! `election_timeout_max` after a follower's acknowledgement. A restarted node does not know when it last sent one, so
//! it waits that long before voting or campaigning. It skips the wait if the leader named in its persisted vote
//! confirms that it has stepped down. Votes for a leadership transfer don't wait either, because a transferring leader
//! stops serving lease reads.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_proto::internal::{GreetRequest, GreetResponse, Vote, VoteRequest, VoteResponse};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use crate::environment::mutants::mutant;
use crate::identity::DataDir;
use crate::identity::incarnation::REMEDY;
use crate::peer::{Caller, ConnectionClass, Target};
use crate::raft::types::{LogId, NodeId, log_id_from_proto};
use crate::raft::{Member, Parts, RaftOptions};
use crate::store::Store;
use crate::store::features::NO_LEASES;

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
    /// Duration of the leader's read lease. After followers acknowledge the leader, it may serve reads for this long
    /// without contacting them again.
    lease: Duration,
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
    may_vote: bool,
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
    /// [`Raft::allow_elections`](crate::raft::Raft::allow_elections).
    pub fn start(parts: &Parts, last: Option<LogId>, timeouts: &RaftOptions) -> Self {
        let check = Check {
            parts: parts.clone(),
            last,
            patience: timeouts.election_timeout_min / PATIENCE_PART,
            lease: timeouts.election_timeout_max,
        };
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

    /// Waits until this node is allowed to vote after startup.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`RejoinCheck::over`].
    pub async fn may_vote(&self, request: &VoteRequest) -> Result<(), Status> {
        let forgets = mutant!(LeaseForgotten) || request.leadership_transfer;
        drop(self.state.clone().wait_for(|state| state.may_vote || (state.is_over && forgets)).await);
        self.caller.check_takes_part()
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
        let start = Instant::now();
        let own_term = self.parts.raft.term();
        let relying = self.parts.raft.acknowledged_leader().filter(|leader| *leader != self.parts.caller.node_id);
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
            publish.send_modify(|state| state.is_over = true);
            let leads_no_more = |leader| publish.borrow().answers.get(&leader) == Some(&false);
            if relying.is_some_and(|leader| !leads_no_more(leader)) && !mutant!(LeaseForgotten) {
                wait_for_lease(&self.parts.store, start + self.lease).await;
            }
        }
        publish.send_modify(|state| (state.is_over, state.may_vote) = (true, true));
        if self.parts.caller.check_takes_part().is_ok() {
            let reported_term = publish.borrow().reported_term();
            self.parts.raft.term_state().note_reported_term(reported_term);
            self.parts.raft.allow_elections();
        }
    }

    /// Sends a `Greet` request to `member`, retrying until it responds, and records the response.
    async fn greet(&self, member: &Member, own_term: u64, publish: &watch::Sender<State>) {
        let target = Target { node_id: Some(member.node_id), rpc_addr: member.info.rpc_addr.clone() };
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
            tracing::error!(%error, "failed to write the identity file");
        }
    }
}

/// Waits until the leader's read lease has expired, so that this node can vote safely. Returns early if the replayed
/// log shows that the cluster has been upgraded and no longer uses read leases.
async fn wait_for_lease(store: &Store, until: Instant) {
    while Instant::now() < until && store.feature_level() < NO_LEASES {
        sleep_until(until.min(Instant::now() + RETRY)).await;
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
    use mokv_proto::internal::RaiseLevel;

    use super::*;
    use crate::peer::tests::caller;
    use crate::raft::types::{log_id, log_id_to_proto};
    use crate::store::command::{self, Op};
    use crate::store::{ClusterTime, Position};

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

    /// A restarted node must delay voting, because the previous leader may still hold a read lease.
    #[tokio::test(start_paused = true)]
    async fn restarted_node_delays_voting() {
        let (publish, state) = watch::channel(State { is_over: true, ..State::default() });
        let rejoin_check = RejoinCheck { state, caller: caller(1, &[11]) };
        let (vote, handed_over) =
            (VoteRequest::default(), VoteRequest { leadership_transfer: true, ..Default::default() });
        timeout(Duration::from_secs(60), rejoin_check.may_vote(&vote)).await.expect_err("it waits");
        rejoin_check.may_vote(&handed_over).await.expect("the node may vote");
        publish.send_modify(|state| state.may_vote = true);
        rejoin_check.may_vote(&vote).await.expect("the node may vote");
        rejoin_check.caller.starts.refuse("an old copy");
        assert!(rejoin_check.may_vote(&vote).await.is_err() && rejoin_check.over().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_waits_only_for_leaders_of_the_first_version() {
        const LEASE: Duration = Duration::from_secs(1);
        let (store, began) = (Store::new(), Instant::now());
        wait_for_lease(&store, began + LEASE).await;
        assert_eq!(began.elapsed(), LEASE);

        let raise = command::of(Op::RaiseLevel(RaiseLevel { level: NO_LEASES }));
        store.apply(Position { term: 1, index: 1 }, ClusterTime::default(), &[raise]).expect("a known command");
        let began = Instant::now();
        wait_for_lease(&store, began + LEASE).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "it waits")]
    fn planted_lease_forgotten() {
        crate::environment::mutants::activate(Some(crate::environment::mutants::Mutant::LeaseForgotten));
        restarted_node_delays_voting();
    }
}
