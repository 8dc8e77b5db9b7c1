//! Routes requests to the current leader.
//!
//! A request is handled locally if this node is the leader, and forwarded otherwise. If no leader is available, the
//! request is retried with the next leader, provided that a retry is safe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use mokv_base::environment::traces;
use mokv_base::types::error::RequestError;
use mokv_cluster::health::{CutOff, until_cut_off};
use mokv_cluster::rejoin_check::RejoinCheck;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::forward_result::Result as LeaderAnswer;
use mokv_proto::internal::{KeepAlive, LeaseTime as AskLeaseTime, ReadIndex};
use mokv_raft::{Leader, Leadership, Raft, ReadIndexError, leader_changed};
use mokv_store::access::{Needs, Principal};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::Node;
use crate::forward::placed::Placed;
use crate::forward::{ForwardFailure, Forwarder};
use crate::leases::lease_to_proto;

/// Delay before a request is retried with the same leader.
pub const LEADER_RETRY: Duration = Duration::from_millis(20);

/// Sends requests to the current leader. Cheap to clone.
#[derive(Clone)]
pub struct LeaderClient {
    raft: Raft,
    forwarder: Forwarder,
    rejoin_check: RejoinCheck,
    cut_off: watch::Receiver<Option<CutOff>>,
    /// Whether this node has caught up with the commit index at least once since startup.
    has_caught_up: Arc<AtomicBool>,
}

impl LeaderClient {
    /// Creates a client that uses `raft` to find the current leader.
    pub fn new(
        raft: Raft,
        forwarder: Forwarder,
        rejoin_check: RejoinCheck,
        cut_off: watch::Receiver<Option<CutOff>>,
    ) -> Self {
        Self { raft, forwarder, rejoin_check, cut_off, has_caught_up: Arc::default() }
    }

    /// Returns an error that sends the client to another node if this node is still catching up after startup. The
    /// future stays pending if the node has caught up or the cluster has no leader.
    ///
    /// Catching up can be slow, because the leader may be backing off or still using this node's old address.
    pub async fn left_behind(&self) -> RequestError {
        if !self.has_caught_up() {
            // Also wait for the leader to contact this node. A node that started outside a cluster has no other way to
            // discover the leader.
            let mut contact = self.raft.leader_contact().comes_back();
            let called = Box::pin(async {
                drop(contact.wait_for(Option::is_some).await);
                // Give Raft a moment to process the leader's message.
                tokio::time::sleep(LEADER_RETRY).await;
            });
            // Box these rarely needed futures, to keep the future of every request small.
            tokio::select! {
                biased;
                () = Box::pin(self.rejoin_check.leader_found()) => {}
                () = called => {}
            }
        }
        if self.has_caught_up() {
            std::future::pending::<()>().await;
        }
        RequestError::Unavailable {
            reason: "the node has just started and is still catching up: try another node".into(),
        }
    }

    /// Waits until this node is cut off from the cluster. Returns an error that tells the client to try another node.
    pub async fn until_cut_off(&self) -> RequestError {
        go_elsewhere(&until_cut_off(self.cut_off.clone()).await)
    }

    /// Returns the error to send to clients if this node is cut off from the cluster.
    pub fn refusal(&self) -> Option<RequestError> {
        self.cut_off.borrow().as_ref().map(go_elsewhere)
    }

    /// Waits until this node has caught up with the commit index for the first time since startup, or until `deadline`.
    pub async fn await_catch_up(&self, deadline: Instant) {
        while !self.has_caught_up() && Instant::now() < deadline {
            tokio::time::sleep(LEADER_RETRY).await;
        }
    }

    fn has_caught_up(&self) -> bool {
        if self.has_caught_up.load(Ordering::Relaxed) {
            return true;
        }
        let progress = self.raft.progress();
        let has_all = progress.is_told && progress.last_log >= progress.committed;
        let has_caught_up = has_all || self.raft.leader() == Leader::ThisNode;
        self.has_caught_up.fetch_or(has_caught_up, Ordering::Relaxed);
        has_caught_up
    }

    /// Sends a request to the leader once, on behalf of `principal`. If this node is the leader, runs `own` instead.
    ///
    /// If the leader changes, a forwarded write waits for its response as long as the old leader may still send it. Other
    /// requests are abandoned at once, because they are safe to retry.
    ///
    /// # Errors
    ///
    /// See [`ForwardFailure`].
    pub async fn ask<F: Future<Output = Result<LeaderAnswer, ForwardFailure>>>(
        &self,
        principal: &Principal,
        call: &Call,
        own: impl FnOnce() -> F,
        deadline: Instant,
    ) -> Result<LeaderAnswer, ForwardFailure> {
        if let Some(refusal) = self.refusal() {
            return Err(ForwardFailure::Refused(refusal));
        }
        let is_write = matches!(call, Call::Command(_));
        match self.raft.leader() {
            Leader::Unknown => Err(ForwardFailure::NotLeader),
            Leader::ThisNode => own().await,
            Leader::Other(id, info) => {
                let leader = (id, info);
                let answer = Box::pin(self.forwarder.ask(&leader, principal.clone(), call.clone(), deadline));
                if is_write {
                    traces::event("forwarded to the leader");
                    let answer = answer.await;
                    traces::event("answered by the leader");
                    return answer;
                }
                tokio::select! {
                    biased;
                    answer = answer => answer.map_err(|failure| match failure {
                        // This request is not a write, so it is safe to repeat even if its outcome is unknown. Return
                        // `NotLeader` to trigger a retry.
                        ForwardFailure::Unknown(_) => ForwardFailure::NotLeader,
                        failure => failure,
                    }),
                    () = leader_changed(self.raft.leadership(), id) => Err(ForwardFailure::NotLeader),
                }
            }
        }
    }

    /// Retries `attempt` until it succeeds or is rejected, waiting for a leader between attempts. If the deadline
    /// passes during an attempt, `timed_out` builds the error.
    ///
    /// Attempts with an unknown outcome are also retried. If that is unsafe, `attempt` must return `Refused` instead of
    /// `Unknown`.
    ///
    /// # Errors
    ///
    /// See [`RequestError`].
    pub async fn retry<T, F>(
        &self,
        deadline: Instant,
        timed_out: fn(Duration) -> RequestError,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, ForwardFailure>>,
    {
        let began = Instant::now();
        let mut leadership = self.raft.leadership();
        // Whether an earlier attempt may have had an effect.
        let mut may_have_effect = false;
        loop {
            // Read the leadership state before the attempt, so that a leader change during the attempt is not missed.
            let is_known = leadership.borrow_and_update().leader.is_some();
            match timeout_at(deadline, attempt()).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(ForwardFailure::Refused(error))) => return Err(in_the_end(error, may_have_effect)),
                Ok(Err(ForwardFailure::NotLeader)) => {}
                Ok(Err(ForwardFailure::Unknown(_))) => may_have_effect = true,
                Err(_) => return Err(timed_out(began.elapsed())),
            }
            let waited = tokio::select! {
                biased;
                waited = await_leader(&mut leadership, is_known, began, deadline) => waited,
                refused = self.left_behind() => Err(refused),
                refused = Box::pin(self.until_cut_off()) => Err(refused),
            };
            waited.map_err(|error| match may_have_effect {
                true => RequestError::OutcomeUnknown { reason: error.to_string() },
                false => error,
            })?;
        }
    }
}

impl Node {
    /// Waits for this node to catch up after startup. See [`LeaderClient::await_catch_up`].
    pub(crate) async fn await_catch_up(&self, deadline: Instant) {
        self.inner.leader.await_catch_up(deadline).await;
    }

    /// Handles a request locally if this node is the leader, and forwards it to the leader otherwise.
    pub(crate) async fn ask_leader(
        &self,
        principal: &Principal,
        call: &Call,
        deadline: Instant,
    ) -> Result<LeaderAnswer, ForwardFailure> {
        self.inner.leader.ask(principal, call, || self.answer_as_leader(principal, call, None), deadline).await
    }

    /// Handles a request that a follower forwarded to this node.
    pub(crate) async fn answer_forwarded(
        &self,
        principal: &Principal,
        call: Call,
        deadline: Instant,
        placed: Placed,
    ) -> Result<LeaderAnswer, ForwardFailure> {
        match timeout_at(deadline, self.answer_as_leader(principal, &call, Some(placed))).await {
            Ok(answer) => answer,
            Err(_) if matches!(call, Call::Command(_)) => {
                Err(ForwardFailure::Unknown("the write was not committed in time".into()))
            }
            Err(_) => Err(ForwardFailure::NotLeader),
        }
    }

    /// Checks that this node is allowed to serve client requests.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Unavailable`] if this node has halted because its cluster conflicts with another
    /// cluster. The client should try another node.
    pub(crate) fn check_serves(&self) -> Result<(), RequestError> {
        match self.inner.bootstrap.halted() {
            Some(reason) => Err(RequestError::Unavailable { reason }),
            None => Ok(()),
        }
    }

    /// Handles a request as the leader. Fails if this node is not the leader.
    async fn answer_as_leader(
        &self,
        principal: &Principal,
        call: &Call,
        placed: Option<Placed>,
    ) -> Result<LeaderAnswer, ForwardFailure> {
        let (rounds, lessor) = (&self.inner.rounds, &self.inner.lessor);
        let not_leader = |_: ReadIndexError| ForwardFailure::NotLeader;
        match call {
            Call::Command(command) => self.write_placed(principal, command, placed).await.map(LeaderAnswer::Outcome),
            Call::ReadIndex(ReadIndex {}) => {
                rounds.leader().read_index().await.map(LeaderAnswer::ReadIndex).map_err(not_leader)
            }
            Call::KeepAlive(KeepAlive { lease_id }) => {
                self.authorize(principal, || Needs::lease(*lease_id)).map_err(ForwardFailure::Refused)?;
                // This future is not boxed, because it is only a little larger than a write's, and thousands of
                // keep-alives can be in flight.
                self.keep_alive_as_leader(*lease_id).await.map(lease_to_proto)
            }
            Call::LeaseTime(AskLeaseTime { lease_id }) => {
                lessor.lease_time(*lease_id).await.map(lease_to_proto).map_err(not_leader)
            }
        }
    }
}

fn go_elsewhere(cut_off: &CutOff) -> RequestError {
    RequestError::Unavailable { reason: format!("{cut_off}. Try another node") }
}

/// Waits for a leadership change before a retry. If a leader is already known, waits at most `LEADER_RETRY`, because
/// the last failure may have been transient.
async fn await_leader(
    leadership: &mut watch::Receiver<Leadership>,
    is_known: bool,
    began: Instant,
    deadline: Instant,
) -> Result<(), RequestError> {
    let until = if is_known { deadline.min(Instant::now() + LEADER_RETRY) } else { deadline };
    match timeout_at(until, leadership.changed()).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(RequestError::Unavailable { reason: "the node is stopping".into() }),
        Err(_) if Instant::now() < deadline => Ok(()),
        Err(_) => Err(RequestError::NoLeader { waited: began.elapsed() }),
    }
}

/// Returns the final error for a rejected request. If an earlier attempt may have taken effect, the error becomes
/// `OutcomeUnknown`.
fn in_the_end(error: RequestError, may_have_effect: bool) -> RequestError {
    match may_have_effect && !mutant!(RefusalHidesAttempt) {
        true => RequestError::OutcomeUnknown {
            reason: format!("an earlier attempt may take effect; the last attempt failed: {error}"),
        },
        false => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader may replicate a write and then crash. The write can still commit, even if the new leader rejects the
    /// retry because its disk is full.
    #[test]
    fn a_refusal_does_not_hide_that_an_earlier_attempt_may_take_effect() {
        assert_eq!(in_the_end(RequestError::DiskFull, false), RequestError::DiskFull);
        assert!(matches!(in_the_end(RequestError::DiskFull, true), RequestError::OutcomeUnknown { .. }));
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "OutcomeUnknown")]
    fn planted_refusal_hides_attempt() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::RefusalHidesAttempt));
        a_refusal_does_not_hide_that_an_earlier_attempt_may_take_effect();
    }
}
