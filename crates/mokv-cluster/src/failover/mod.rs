//! Fast failover: replaces a leader that has exited or does not work, without waiting for the election timeout.
//!
//! A follower gives up on its leader in two ways:
//!
//! - It keeps a stream open to the leader. When the stream breaks, the follower probes the leader's latest address. If
//!   the connection is refused or the node has restarted, the follower considers the leader dead until the term ends or
//!   the leader contacts it again.
//! - It suspects a leader whose answers, heartbeats or entries fail to arrive, for as long as they do (`monitor`).
//!
//! The follower then grants votes immediately, and starts an election as soon as a majority agrees. A fault on one
//! follower's side therefore replaces no leader.
//!
//! A leader that still works transfers the leadership itself if another voter would do better (`fitness`).
//!
//! A restarted follower also grants votes immediately until its leader reaches it, and starts an election after one
//! election timeout. openraft alone would wait twice as long.

mod favourite;
mod fitness;
mod monitor;
mod suspicion;

use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::backoff::Backoff;
use mokv_base::types::{Start, majority};
use mokv_proto::internal::{GreetRequest, Vote, VoteRequest, VoteResponse};
use mokv_raft::peer::{ConnectionClass, Peer, RpcTarget, is_refused};
use mokv_raft::types::{LogId, MemberInfo, NodeId, log_id_from_proto, log_id_to_proto};
use mokv_raft::{Parts, RaftRole, Replacement, leader_changed};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use self::favourite::Favourite;
pub use self::monitor::{CutOff, until_cut_off};
use self::monitor::{Monitor, Suspect};
use crate::rejoin_check::RejoinCheck;

/// Timeout for a probe of the leader and for a pre-vote request. `ASK_ROUND_TRIPS` round-trip times are added to it, so
/// that distant nodes can answer.
const ASK_TIMEOUT: Duration = Duration::from_millis(100);
const ASK_ROUND_TRIPS: u32 = 3;

/// Voters stagger their election attempts by this delay to avoid split votes.
const HEAD_START: Duration = Duration::from_millis(20);

/// Delay between pre-vote attempts, which gives other voters time to notice that the leader is dead.
const ASK_AGAIN: Duration = Duration::from_millis(10);

/// Maximum number of pre-vote attempts after detecting a dead leader.
const ASKED_MAX: usize = 30;

/// Minimum and maximum backoff between probes of an unreachable leader.
const LOOK_AGAIN_MIN: Duration = Duration::from_millis(10);
const LOOK_AGAIN_MAX: Duration = Duration::from_millis(500);

/// Detects that the leader has exited or stopped working, and triggers an early election. Cheap to clone.
#[derive(Clone)]
pub struct Failover {
    parts: Parts,
    rejoin_check: RejoinCheck,
    /// Whether this node is shutting down, in which case it must not become the leader.
    stopping: watch::Receiver<bool>,
    gone: Arc<Mutex<Option<Gone>>>,
    suspect: watch::Receiver<Option<Suspect>>,
    cut_off: watch::Receiver<Option<CutOff>>,
    unserved_since: watch::Receiver<Option<Instant>>,
    favourite: Arc<Mutex<Favourite>>,
    /// Notified when this node refuses a pre-vote because the candidate's log is shorter. This node then starts its own
    /// pre-vote.
    is_ahead: Arc<Notify>,
    /// The leader whose append requests this node is delaying during a pre-vote, and when the delay ends.
    held_back: Arc<Mutex<Option<(Vote, Instant)>>>,
}

/// Records that a leader was found to be dead.
#[derive(Debug, Clone, Copy)]
struct Gone {
    /// The leader's term and node ID.
    vote: Vote,
    /// The time at which the leader's exit was detected.
    at: Instant,
}

impl Failover {
    /// Spawns the task that monitors the current leader.
    pub fn start(parts: &Parts, rejoin_check: RejoinCheck, stopping: watch::Receiver<bool>) -> Self {
        let favourite = Arc::new(Mutex::new(Favourite::new(parts.caller.node_id)));
        let (suspect, cut_off, unserved_since): (watch::Sender<_>, watch::Sender<_>, watch::Sender<_>) =
            Default::default();
        let this = Self {
            parts: parts.clone(),
            rejoin_check,
            stopping: stopping.clone(),
            gone: Arc::default(),
            suspect: suspect.subscribe(),
            cut_off: cut_off.subscribe(),
            unserved_since: unserved_since.subscribe(),
            favourite,
            is_ahead: Arc::default(),
            held_back: Arc::default(),
        };
        parts.tasks.spawn(Monitor::new(parts.clone(), stopping, suspect, cut_off, unserved_since).run());
        parts.tasks.spawn(this.clone().stand_against_suspects());
        parts.tasks.spawn(fitness::hand_over_if_unfit(parts.raft.clone(), parts.caller.node_id));
        parts.tasks.spawn(this.clone().run());
        parts.tasks.spawn(this.clone().stand_after_restart());
        this
    }

    /// Returns whether this node has detected that the current leader has exited or stopped working.
    pub fn wants_new_leader(&self) -> bool {
        self.suspect.borrow().is_some() || self.gone_leader(self.parts.raft.term()).is_some()
    }

    /// Returns a channel that says why this node is cut off from the cluster. It holds `None` if the node is not cut
    /// off.
    pub fn cut_off(&self) -> watch::Receiver<Option<CutOff>> {
        self.cut_off.clone()
    }

    /// Returns a channel that says when this node lost its working leader. It holds `None` while the node has one.
    pub fn unserved_since(&self) -> watch::Receiver<Option<Instant>> {
        self.unserved_since.clone()
    }

    /// Returns the term and node ID of the leader of `term`, if that leader's process is known to have exited. Returns
    /// `None` if this node has heard from any leader since the exit.
    pub fn gone_leader(&self, term: u64) -> Option<Vote> {
        let Gone { vote, at } = (*self.gone.locked())?;
        (vote.term == term && !self.parts.raft.leader_contact().was_after(at)).then_some(vote)
    }

    /// Returns the term and node ID of the current leader, if that leader seems absent. A leader seems absent if it has
    /// exited, is suspected of having failed, or has not contacted this node since this node restarted.
    pub fn absent_leader(&self) -> Option<Vote> {
        let term = self.parts.raft.term();
        let suspect = self.suspect.borrow().as_ref().map(|suspect| suspect.vote).filter(|vote| vote.term == term);
        suspect.or_else(|| self.gone_leader(term)).or_else(|| self.parts.raft.leader_before_restart())
    }

    /// Answers a pre-vote request while the leader seems absent. Unlike in a normal pre-vote, this node may grant the
    /// request even if it has had a recent heartbeat from the leader.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if Raft has stopped.
    pub async fn would_vote(&self, request: &VoteRequest) -> Result<VoteResponse, Status> {
        let until = Instant::now() + self.parts.raft.links().patience();
        let held_back = self.suspect.borrow().as_ref().map(|suspect| (suspect.vote, until));
        *self.held_back.locked() = held_back;
        // Count the entries that were on their way into the log, because they would cost the candidate the real vote.
        let last = self.parts.raft.last_accepted().await?;
        let vote = self.parts.raft.greeting(0).vote;
        let candidate = request.vote.map_or(0, |vote| vote.node_id);
        let is_ahead = request.last_log_id.as_ref().map(log_id_from_proto) > last;
        if request.last_log_id.as_ref().map(log_id_from_proto) < last {
            self.is_ahead.notify_one();
        }
        let granted =
            is_better(request, vote.as_ref(), last) && self.favourite().is(candidate, is_ahead, Instant::now());
        Ok(VoteResponse { vote, granted, last_log_id: last.as_ref().map(log_id_to_proto) })
    }

    /// Returns when this node will stop delaying append requests from `leader`, or `None` if it is not delaying them.
    /// During a pre-vote, new entries could make this node's log longer than the candidate's, and cost the candidate
    /// this node's vote.
    pub fn holds_back(&self, leader: Option<Vote>) -> Option<Instant> {
        let (suspect, until) = (*self.held_back.locked())?;
        (Some(suspect) == leader && Instant::now() < until && !mutant!(SuspectKeepsAppending)).then_some(until)
    }

    fn favourite(&self) -> MutexGuard<'_, Favourite> {
        self.favourite.locked()
    }

    async fn run(self) {
        // Wait for the startup check that detects a rolled-back disk. Until that check finishes, this node must not
        // vote, even for itself.
        if self.rejoin_check.over().await.is_err() {
            return;
        }
        let mut leadership = self.parts.raft.leadership();
        let first = Backoff::new(LOOK_AGAIN_MIN, LOOK_AGAIN_MAX);
        let mut backoff = first;
        let mut led = None;
        loop {
            let now = leadership.borrow_and_update().clone();
            let other = now.leader.filter(|(node_id, _)| *node_id != self.parts.caller.node_id);
            let watched = other.filter(|_| now.role == RaftRole::Follower);
            let Some((leader, info)) = watched else {
                if leadership.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let began = Instant::now();
            let held = tokio::select! {
                biased;
                changed = leadership.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    backoff = first;
                    continue;
                }
                held = self.hold(leader, &info) => first_start(&mut led, now.term, held.ok().flatten()),
            };
            if began.elapsed() > LOOK_AGAIN_MAX {
                backoff = first;
            }
            if self.is_gone(leader, &info, held).await {
                tracing::info!(leader = info.name, term = now.term, "the leader's process is gone");
                let vote = Vote { term: now.term, node_id: leader, committed: true };
                let gone = Gone { vote, at: Instant::now() };
                *self.gone.locked() = Some(gone);
                if !*self.stopping.borrow() {
                    self.stand(leader, ASK_TIMEOUT, ASKED_MAX).await;
                }
            }
            sleep(backoff.pause()).await;
        }
    }

    /// Starts an election after a restart if this node does not hear from its last known leader.
    async fn stand_after_restart(self) {
        let timeouts = self.parts.raft.election_timeouts();
        // Stop trying at `end`, because openraft then starts elections itself.
        let end = Instant::now() + *timeouts.end() + *timeouts.start();
        sleep(*timeouts.start()).await;
        if self.rejoin_check.over().await.is_err() {
            return;
        }
        while let Some(leader) = self.parts.raft.leader_before_restart()
            && Instant::now() < end
            && !*self.stopping.borrow()
        {
            self.stand(leader.node_id, *timeouts.start(), ASKED_MAX).await;
            sleep(ASK_TIMEOUT).await;
        }
    }

    /// Requests pre-votes while this node suspects that its leader has failed. Backs off between attempts, because the
    /// fault may be on this node.
    async fn stand_against_suspects(mut self) {
        if self.rejoin_check.over().await.is_err() {
            return;
        }
        let first = Backoff::new(ASK_AGAIN, LOOK_AGAIN_MAX);
        let mut backoff = first;
        loop {
            let suspect = self.suspect.borrow_and_update().clone().filter(|_| !*self.stopping.borrow());
            if let Some(suspect) = &suspect {
                self.stand(suspect.vote.node_id, ASK_TIMEOUT, 1).await;
            }
            tokio::select! {
                biased;
                changed = self.suspect.changed() => match changed {
                    Ok(()) => backoff = first,
                    Err(_) => return,
                },
                () = self.is_ahead.notified() => {}
                () = sleep(backoff.pause()), if suspect.is_some() => {}
            }
        }
    }

    fn replacement(&self, leader: NodeId) -> Replacement {
        let (term, name) = (self.parts.raft.term(), self.parts.raft.name_of(leader));
        let (reason, is_unfit) = match self.suspect.borrow().clone() {
            _ if self.gone_leader(term).is_some() => (format!("the process of the leader {name} is gone"), false),
            Some(suspect) => (suspect.reason, true),
            None => (format!("the leader {name} has not reached this node since it started"), false),
        };
        Replacement { term, reason, is_unfit }
    }

    /// Extends the timeout `patience` to allow for the network latency to `node_id`.
    fn with_distance(&self, node_id: NodeId, patience: Duration) -> Duration {
        patience
            + self.parts.raft.links().to(node_id).map_or(Duration::ZERO, |link| ASK_ROUND_TRIPS * link.round_trip())
    }

    fn peer(&self, node_id: NodeId, rpc_addr: String) -> Arc<dyn Peer> {
        let target = RpcTarget { node_id: Some(node_id), rpc_addr };
        self.parts.peers.peer(&self.parts.caller, &target, ConnectionClass::Heartbeat)
    }

    /// Spawns a task that keeps a stream open to the leader until the connection breaks or the leader changes. The task
    /// returns a `Start` that identifies the leader's process, or `None` if it could not connect.
    ///
    /// Using a separate task lets the stream close cleanly even if the caller stops waiting.
    fn hold(&self, leader: NodeId, info: &MemberInfo) -> JoinHandle<Option<Start>> {
        let peer = self.peer(leader, info.rpc_addr.clone());
        let (starts, replaced) =
            (self.parts.caller.starts.clone(), leader_changed(self.parts.raft.leadership(), leader));
        self.parts.tasks.spawn(async move {
            // Open an append stream but never send on it. Its only purpose is to detect when the leader's process
            // exits.
            let (open, nothing) = mpsc::channel(1);
            let nothing = stream::unfold(nothing, |mut nothing| async move { Some((nothing.recv().await?, nothing)) });
            let mut answers = peer.append(nothing.boxed()).await.ok()?;
            let held = starts.known(leader);
            tokio::select! {
                biased;
                () = replaced => {}
                () = async { while answers.next().await.is_some_and(|answer| answer.is_ok()) {} } => {}
            }
            drop(open);
            held
        })
    }

    /// Probes the leader and returns whether its process has exited. `held` identifies that process, if known, so that
    /// a quick restart is also detected.
    async fn is_gone(&self, leader: NodeId, info: &MemberInfo, held: Option<Start>) -> bool {
        let newest = self.parts.peers.addresses_of(leader).into_iter().next().unwrap_or_else(|| info.rpc_addr.clone());
        let peer = self.peer(leader, newest);
        let answer = timeout(
            self.with_distance(leader, ASK_TIMEOUT),
            peer.greet(GreetRequest { node_id: self.parts.caller.node_id }),
        )
        .await;
        let newest = self.parts.caller.starts.known(leader);
        tracing::debug!(leader = info.name, ?held, ?newest, ?answer, "the connection to the leader broke");
        let is_later = held.is_some_and(|held| newest.is_some_and(|newest| newest.incarnation > held.incarnation));
        is_evidence(answer.ok().map(|answer| answer.map(drop)), is_later)
    }

    /// Starts an election as soon as a pre-vote shows that a majority would replace the leader. Asks up to
    /// `attempts` times, and waits up to `patience` for each answer.
    async fn stand(&self, leader: NodeId, patience: Duration, attempts: usize) {
        let (me, raft) = (self.parts.caller.node_id, &self.parts.raft);
        let mut voters = raft.members();
        voters.retain(|member| member.is_voter);
        voters.sort_by_key(|member| member.node_id);
        let majority = majority(voters.len());
        voters.retain(|member| member.node_id != leader);
        let Some(rank) = voters.iter().position(|member| member.node_id == me) else { return };
        sleep(HEAD_START * u32::try_from(rank).unwrap_or(u32::MAX)).await;
        voters.remove(rank);
        for _ in 0..attempts {
            if self.absent_leader().is_none() || raft.is_election_open() {
                return;
            }
            if !self.favourite().may_ask(Instant::now()) {
                sleep(ASK_AGAIN).await;
                continue;
            }
            let request = VoteRequest {
                vote: Some(Vote { term: raft.term() + 1, node_id: me, committed: false }),
                last_log_id: self.parts.log.last().as_ref().map(log_id_to_proto),
                pre_vote: true,
                ..VoteRequest::default()
            };
            let asked = voters.iter().map(|voter| async {
                let peer = self.peer(voter.node_id, voter.info.rpc_addr.clone());
                let patience = self.with_distance(voter.node_id, patience);
                matches!(timeout(patience, peer.vote(request)).await, Ok(Ok(answer)) if answer.granted)
            });
            let grants = asked.collect::<FuturesUnordered<_>>().filter(|granted| ready(*granted));
            let granted = 1 + grants.take(majority - 1).count().await;
            // Discard the pre-votes if the term has risen since they were requested.
            let is_current = request.vote.is_some_and(|vote| vote.term > raft.term_state().term());
            if granted >= majority && is_current && self.favourite().may_stand(Instant::now()) {
                raft.note_replacement(self.replacement(leader));
                raft.stand_for_election_at_once().await;
                return;
            }
            sleep(ASK_AGAIN).await;
        }
    }
}

/// Identifies the process that is the leader in `term`.
///
/// The first process seen in each term is cached in `led`. If the leader's node restarts, its new process is therefore
/// not mistaken for the leader.
fn first_start(led: &mut Option<(u64, Start)>, term: u64, held: Option<Start>) -> Option<Start> {
    if led.is_none_or(|(known, _)| known != term) {
        *led = held.map(|start| (term, start));
    }
    led.map(|(_, start)| start)
}

/// Returns whether a probe proves that the leader's process has exited. This is the case if the connection was refused,
/// or if the response shows that the node has restarted. A timeout proves nothing.
fn is_evidence(answer: Option<Result<(), Status>>, is_later: bool) -> bool {
    match answer {
        Some(Ok(())) => is_later,
        Some(Err(status)) => is_refused(&status),
        None => mutant!(SilentLeaderTakenForGone),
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
    use std::io;

    use mokv_raft::types::log_id;

    use super::*;

    #[test]
    fn only_a_refused_connection_or_a_later_start_is_evidence() {
        let failure = |kind: io::ErrorKind| {
            let mut status = Status::unavailable("failed");
            status.set_source(Arc::new(io::Error::from(kind)));
            Some(Err(status))
        };
        assert!(!is_evidence(Some(Ok(())), false), "only the connection broke");
        assert!(is_evidence(Some(Ok(())), true) && is_evidence(failure(io::ErrorKind::ConnectionRefused), false));
        assert!(!is_evidence(failure(io::ErrorKind::TimedOut), false));
        assert!(!is_evidence(failure(io::ErrorKind::ConnectionReset), false), "the network can cause a reset");
        assert!(!is_evidence(None, false), "it may be slow");
    }

    #[test]
    fn first_leader_incarnation_is_kept_for_the_term() {
        let (first, later) = (Start { incarnation: 1, number: 7 }, Start { incarnation: 2, number: 9 });
        let mut led = None;
        assert_eq!(first_start(&mut led, 5, None), None);
        assert_eq!(first_start(&mut led, 5, Some(first)), Some(first));
        assert_eq!(first_start(&mut led, 5, Some(later)), Some(first), "the node restarted but was not re-elected");
        assert_eq!(first_start(&mut led, 5, None), Some(first));
        assert_eq!(first_start(&mut led, 6, Some(later)), Some(later), "it was elected again");
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "it may be slow")]
    fn planted_silent_leader_taken_for_gone() {
        mokv_base::environment::mutants::activate(Some(
            mokv_base::environment::mutants::Mutant::SilentLeaderTakenForGone,
        ));
        only_a_refused_connection_or_a_later_start_is_evidence();
    }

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
