//! Decides whether and when to retry a failed call. This module performs no I/O.
//!
//! | the attempt | a read | a write in a session | a write without one |
//! |---|---|---|---|
//! | had no effect, and another may succeed | retry | retry | retry |
//! | may have had an effect | retry | retry: the cluster deduplicates it | fail, outcome unknown |
//! | failed permanently | fail | fail | fail |
//!
//! Calls are retried in rounds. Each round tries every eligible node once without delay, and the client backs off
//! between rounds. At the deadline, the call fails with each node's latest error. If any attempt may have taken effect,
//! the outcome is reported as unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Failure};
use crate::transport::routes::NodeRef;

/// Timeout for the first attempt of a read. It doubles each time an attempt runs out of time.
const READ_TRY: Duration = Duration::from_secs(1);
/// Timeout for the first attempt of a write.
///
/// Writes get more time than reads, because they wait for a disk sync and sometimes for a leader election. Retrying a
/// write is also more expensive.
const WRITE_TRY: Duration = Duration::from_secs(2);
/// Initial backoff after all nodes have failed. It doubles with each round of retries.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff between rounds of retries. This is roughly the duration of a leader election.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The client stops retrying when only a tenth (`1 / LAST_PART`) of the call's timeout is left. Another attempt would
/// probably time out and hide the server's more useful error.
const LAST_PART: u32 = 10;

/// Classifies a call by its side effects, which determine whether it can be retried after a lost response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// A read or an idempotent request, which is always safe to retry.
    Harmless,
    /// A write with a sequence number. It is safe to retry, because the cluster detects duplicates.
    Numbered,
    /// A write without a sequence number. If the response is lost, the outcome is unknown and the write must not be
    /// retried.
    Write,
}

/// Determines when to stop retrying a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Retry until the deadline.
    UntilDeadline,
    /// Retry until the deadline, but fail immediately if no node accepts a connection.
    UntilNobodyIsThere,
    /// Every error is retried until the given instant. After that, only timeouts are retried, because a node may still
    /// be loading the backup.
    WhileLoading(Instant),
    /// Try each node at most once.
    OnceEach,
}

/// The overall time limit for a call, including all retries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit {
    pub(crate) timeout: Duration,
    pub(crate) deadline: Instant,
}

impl Limit {
    /// Returns a time limit that expires `timeout` from now.
    pub(crate) fn from_now(timeout: Duration) -> Self {
        Self { timeout, deadline: Instant::now() + timeout }
    }
}

/// The action to take after a failed attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Next {
    /// Retry immediately on the next node.
    Again,
    /// Wait for the given delay, then try all nodes again.
    After(Duration),
    /// Stop retrying and return this error.
    GiveUp(Error),
    /// Retry in a new session, because the current one has expired or is full. The write has not taken effect in the
    /// current session and never will.
    OtherSession,
}

/// The retry state of a single call.
#[derive(Debug)]
pub(crate) struct Retry {
    effect: Effect,
    patience: RetryPolicy,
    limit: Limit,
    /// Nodes that have been tried in the current round.
    tried: Vec<NodeRef>,
    /// Number of rounds in which every attempt failed.
    rounds: u32,
    /// Number of attempts that timed out.
    late: u32,
    /// Number of attempts that timed out before the current round. In each round, the call tries every eligible node
    /// once.
    late_before_round: u32,
    /// Number of attempts that returned an error shortly before their timeout. Each one doubles the next timeout.
    nearly_late: u32,
    /// Whether an earlier attempt may have taken effect.
    is_unknown: bool,
    /// Whether at least one node has accepted a connection.
    is_somebody_there: bool,
    /// Number of nodes tried in this round that belong to a different cluster.
    strangers: usize,
    /// The most recent error from each node, by address.
    reasons: BTreeMap<String, String>,
}

impl Retry {
    pub(crate) fn new(effect: Effect, patience: RetryPolicy, limit: Limit) -> Self {
        Self {
            effect,
            patience,
            limit,
            tried: Vec::new(),
            rounds: 0,
            late: 0,
            late_before_round: 0,
            nearly_late: 0,
            is_unknown: false,
            is_somebody_there: false,
            strangers: 0,
            reasons: BTreeMap::new(),
        }
    }

    /// Returns the nodes that have been tried in the current round.
    pub(crate) fn tried(&self) -> &[NodeRef] {
        &self.tried
    }

    /// Returns whether to use short timeouts, which detect a frozen node quickly. They apply only to the first attempt
    /// of a retryable call. Other attempts use long timeouts, in case the nodes are just slow.
    pub(crate) fn is_brisk(&self) -> bool {
        self.effect != Effect::Write && self.patience != RetryPolicy::OnceEach && self.reasons.is_empty()
    }

    /// Returns the deadline for the next attempt. If there is only one node, the attempt gets all of the remaining
    /// time.
    pub(crate) fn until(&self, now: Instant, is_alone: bool) -> Instant {
        let first = match self.effect {
            Effect::Harmless => READ_TRY,
            Effect::Numbered => WRITE_TRY,
            // This write can't be retried on another node, so give it all of the remaining time.
            Effect::Write => return self.limit.deadline,
        };
        if is_alone || self.patience == RetryPolicy::OnceEach {
            return self.limit.deadline;
        }
        (now + first.saturating_mul(1 << (self.late + self.nearly_late).min(10))).min(self.limit.deadline)
    }

    /// Gives later attempts more time if `failure` arrived near the end of the `allowed` time. Such a failure is really
    /// a timeout, because a slow node returns an error just before the deadline.
    pub(crate) fn note_duration(&mut self, failure: &Failure, spent: Duration, allowed: Duration) {
        let is_response = matches!(failure, Failure::Unknown(_) | Failure::NotReady(_) | Failure::Unavailable(_));
        self.nearly_late += u32::from(is_response && spent >= allowed - allowed / 4);
    }

    /// Records a failed attempt and decides what to do next.
    pub(crate) fn failed(&mut self, at: NodeRef, address: &str, failure: Failure, now: Instant) -> Next {
        self.tried.push(at);
        self.is_somebody_there |= !matches!(failure, Failure::Unreachable(_));
        self.strangers += usize::from(matches!(failure, Failure::OtherCluster(_)));
        self.late += u32::from(matches!(failure, Failure::TimedOut(_)));
        // An attempt that the deadline cut short while it was connecting says less than an earlier attempt.
        let is_cut_short = matches!(failure, Failure::Unreachable(_)) && now >= self.limit.deadline;
        let (reason, may_have_effect) = match failure {
            Failure::Unreachable(reason)
            | Failure::NotReady(reason)
            | Failure::Unavailable(reason)
            | Failure::OtherCluster(reason) => (reason, false),
            Failure::Fault { code, message } if self.effect == Effect::Harmless => {
                return Next::GiveUp(Error::Unexpected { code, message });
            }
            Failure::Fault { message, .. } => (message, true),
            Failure::Unknown(reason)
            | Failure::ConnectionLost(reason)
            | Failure::TooManyPings(reason)
            | Failure::TimedOut(reason) => (reason, self.effect != Effect::Harmless),
            Failure::NoSession(reason) if self.is_unknown => return Next::GiveUp(Error::OutcomeUnknown(reason)),
            Failure::NoSession(_) => return Next::OtherSession,
            Failure::SessionFull(_) if !self.is_unknown => return Next::OtherSession,
            // Retry in the same session, although it is full. An earlier attempt may have succeeded, so a new session
            // could apply the write twice. Space frees up as other writes complete.
            Failure::SessionFull(reason) => (reason, false),
            Failure::Final(error) if self.is_unknown => return Next::GiveUp(self.unknown(error.to_string())),
            Failure::Final(error) => return Next::GiveUp(error),
        };
        if !(is_cut_short && self.reasons.contains_key(address)) {
            self.reasons.insert(address.to_owned(), reason);
        }
        self.is_unknown |= may_have_effect;
        if (may_have_effect && self.effect == Effect::Write) || !self.has_time(now) {
            return Next::GiveUp(self.error());
        }
        Next::Again
    }

    /// Decides whether to back off or give up once every eligible node has been tried. `draw` is a random number
    /// between 0 and 1, used for jitter.
    pub(crate) fn round_ended(&mut self, now: Instant, draw: f64) -> Next {
        // Give up if every node belongs to a different cluster, because retrying won't help.
        if self.strangers > 0 && self.strangers == self.tried.len() {
            return Next::GiveUp(match self.error() {
                Error::Unavailable(reasons) => Error::OtherCluster(reasons),
                unknown => unknown,
            });
        }
        let nobody = self.patience == RetryPolicy::UntilNobodyIsThere && !self.is_somebody_there;
        let is_overdue = matches!(self.patience, RetryPolicy::WhileLoading(until) if now >= until);
        let may_be_loading = self.late > self.late_before_round;
        if self.patience == RetryPolicy::OnceEach || nobody || (is_overdue && !may_be_loading) {
            return Next::GiveUp(self.error());
        }
        let pause = pause(self.rounds, draw);
        if !self.has_time(now + pause) {
            return Next::GiveUp(self.error());
        }
        self.rounds += 1;
        self.late_before_round = self.late;
        self.tried.clear();
        self.strangers = 0;
        Next::After(pause)
    }

    fn has_time(&self, at: Instant) -> bool {
        self.limit.deadline.saturating_duration_since(at) > self.limit.timeout / LAST_PART
    }

    /// Builds the call's final error from the most recent error of each node.
    pub(crate) fn error(&self) -> Error {
        let reasons: Vec<_> = self.reasons.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        match reasons.join("; ") {
            reasons if self.is_unknown => Error::OutcomeUnknown(reasons),
            reasons => Error::Unavailable(reasons),
        }
    }

    fn unknown(&self, last: String) -> Error {
        let reasons: Vec<_> = self.reasons.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        Error::OutcomeUnknown(format!("{}; then: {last}", reasons.join("; ")))
    }
}

/// Returns the exponential backoff delay after `pauses` consecutive backoffs.
///
/// `draw` is a random number between 0 and 1. It adds jitter, so that clients don't all retry at once after a leader
/// failure.
pub(crate) fn pause(pauses: u32, draw: f64) -> Duration {
    let doubled = PAUSE_MIN.saturating_mul(1 << pauses.min(10)).min(PAUSE_MAX);
    doubled.mul_f64(0.5 + draw / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::routes::{Destination, Routes};

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Test fixture for a call to the nodes `n0` and `n1`, with a manually advanced clock.
    struct Play {
        retry: Retry,
        nodes: Vec<NodeRef>,
        now: Instant,
    }

    impl Play {
        fn new(effect: Effect, patience: RetryPolicy) -> Self {
            let now = Instant::now();
            let mut routes = Routes::new(["n0:1".to_owned(), "n1:1".to_owned()], false);
            let nodes = (0..2).scan(Vec::new(), |tried, _| {
                tried.extend(routes.pick(Destination::Given, tried, 0));
                tried.last().copied()
            });
            let limit = Limit { timeout: TIMEOUT, deadline: now + TIMEOUT };
            Self { retry: Retry::new(effect, patience, limit), nodes: nodes.collect(), now }
        }

        fn fail(&mut self, node: usize, failure: Failure) -> Next {
            self.retry.failed(self.nodes[node], &format!("n{node}"), failure, self.now)
        }

        fn round(&mut self) -> Next {
            self.retry.round_ended(self.now, 1.0)
        }

        /// Returns the timeout for the next attempt.
        fn time(&self) -> Duration {
            self.retry.until(self.now, false) - self.now
        }
    }

    fn unreachable() -> Failure {
        Failure::Unreachable("refused".into())
    }

    fn lost() -> Failure {
        Failure::ConnectionLost("broke".into())
    }

    fn final_one() -> Failure {
        Failure::Final(Error::DiskFull("full".into()))
    }

    #[test]
    fn a_long_call_outlasts_its_short_timeout_only_while_attempts_time_out() {
        let mut play = Play::new(Effect::Harmless, RetryPolicy::WhileLoading(Instant::now()));
        play.fail(0, Failure::TimedOut("loading".into()));
        assert!(matches!(play.round(), Next::After(_)));
        play.fail(0, Failure::Unavailable("no leader".into()));
        assert!(matches!(play.round(), Next::GiveUp(Error::Unavailable(_))));
    }

    #[test]
    fn failures_without_effect_are_always_retried() {
        for effect in [Effect::Harmless, Effect::Numbered, Effect::Write] {
            let mut play = Play::new(effect, RetryPolicy::UntilDeadline);
            for failure in [unreachable(), Failure::NotReady("no leader".into()), Failure::Unavailable("busy".into())] {
                assert_eq!(play.fail(0, failure), Next::Again, "{effect:?}");
            }
        }
    }

    #[test]
    fn ambiguous_failures_are_retried_only_when_safe() {
        let unknown = || [lost(), Failure::TimedOut("late".into()), Failure::Unknown("deposed".into())];
        for failure in unknown() {
            for effect in [Effect::Harmless, Effect::Numbered] {
                assert_eq!(Play::new(effect, RetryPolicy::UntilDeadline).fail(0, failure.clone()), Next::Again);
            }
            let next = Play::new(Effect::Write, RetryPolicy::UntilDeadline).fail(0, failure);
            assert!(matches!(next, Next::GiveUp(Error::OutcomeUnknown(_))), "{next:?}");
        }
    }

    #[test]
    fn internal_error_makes_a_write_ambiguous() {
        let fault = || Failure::Fault { code: tonic::Code::Internal, message: "a bug".into() };
        let mut read = Play::new(Effect::Harmless, RetryPolicy::UntilDeadline);
        assert!(matches!(read.fail(0, fault()), Next::GiveUp(Error::Unexpected { .. })));
        assert_eq!(Play::new(Effect::Numbered, RetryPolicy::UntilDeadline).fail(0, fault()), Next::Again);
        let next = Play::new(Effect::Write, RetryPolicy::UntilDeadline).fail(0, fault());
        assert!(matches!(next, Next::GiveUp(Error::OutcomeUnknown(_))), "{next:?}");
    }

    #[test]
    fn unknown_outcome_survives_later_failures() {
        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilDeadline);
        assert_eq!(play.fail(0, final_one()), Next::GiveUp(Error::DiskFull("full".into())));

        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilDeadline);
        play.fail(0, lost());
        let Next::GiveUp(Error::OutcomeUnknown(why)) = play.fail(1, final_one()) else {
            panic!("the original cluster or write may still exist")
        };
        assert_eq!(why, "n0: broke; then: full");

        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilDeadline);
        play.fail(0, lost());
        play.now += TIMEOUT;
        let next = play.fail(1, unreachable());
        assert_eq!(next, Next::GiveUp(Error::OutcomeUnknown("n0: broke; n1: refused".into())));

        let mut read = Play::new(Effect::Harmless, RetryPolicy::UntilDeadline);
        read.fail(0, lost());
        assert_eq!(read.fail(1, final_one()), Next::GiveUp(Error::DiskFull("full".into())));
    }

    #[test]
    fn write_changes_session_only_if_it_had_no_effect() {
        let (expired, full) = (|| Failure::NoSession("evicted".into()), || Failure::SessionFull("full".into()));
        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilDeadline);
        play.fail(0, unreachable());
        assert_eq!(play.fail(1, expired()), Next::OtherSession);
        assert_eq!(play.fail(1, full()), Next::OtherSession);
        play.fail(0, lost());
        assert_eq!(play.fail(1, full()), Next::Again, "the write must stay in its session");
        assert!(matches!(play.fail(1, expired()), Next::GiveUp(Error::OutcomeUnknown(_))));
    }

    #[test]
    fn backoff_is_exponential_capped_and_jittered() {
        let mut play = Play::new(Effect::Harmless, RetryPolicy::UntilDeadline);
        for longest in [50, 100, 200, 400, 800, 1_000, 1_000] {
            play.fail(0, unreachable());
            assert_eq!(play.retry.tried().len(), 1);
            assert_eq!(play.round(), Next::After(Duration::from_millis(longest)));
            assert!(play.retry.tried().is_empty(), "a new round");
        }
        play.fail(0, unreachable());
        assert_eq!(play.retry.round_ended(play.now, 0.0), Next::After(Duration::from_millis(500)));
    }

    #[test]
    fn gives_up_when_all_nodes_belong_to_another_cluster() {
        let stranger = || Failure::OtherCluster("another".into());
        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilDeadline);
        assert_eq!(play.fail(0, stranger()), Next::Again);
        assert_eq!(play.fail(1, unreachable()), Next::Again, "the original cluster or write may still exist");
        assert!(matches!(play.round(), Next::After(_)));
        play.fail(0, stranger());
        play.fail(1, stranger());
        assert_eq!(play.round(), Next::GiveUp(Error::OtherCluster("n0: another; n1: another".into())));

        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilDeadline);
        play.fail(0, lost());
        play.round();
        play.fail(0, stranger());
        assert!(
            matches!(play.round(), Next::GiveUp(Error::OutcomeUnknown(_))),
            "the old cluster may have applied the write"
        );
    }

    #[test]
    fn each_retry_policy_eventually_gives_up() {
        let mut play = Play::new(Effect::Harmless, RetryPolicy::UntilDeadline);
        play.now += TIMEOUT - TIMEOUT / 10 - Duration::from_millis(30);
        assert_eq!(play.fail(0, unreachable()), Next::Again);
        assert_eq!(play.round(), Next::GiveUp(Error::Unavailable("n0: refused".into())), "the pause is too long");

        let mut play = Play::new(Effect::Harmless, RetryPolicy::OnceEach);
        assert_eq!(play.fail(0, Failure::NotReady("no leader".into())), Next::Again);
        assert!(matches!(play.round(), Next::GiveUp(Error::Unavailable(_))));

        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilNobodyIsThere);
        play.fail(0, Failure::NotReady("no leader".into()));
        play.fail(1, unreachable());
        assert!(matches!(play.round(), Next::After(_)), "one node is reachable");
        let mut play = Play::new(Effect::Numbered, RetryPolicy::UntilNobodyIsThere);
        play.fail(0, unreachable());
        play.fail(1, unreachable());
        assert!(matches!(play.round(), Next::GiveUp(Error::Unavailable(_))));
    }

    #[test]
    fn attempt_timeout_doubles_after_each_timeout() {
        let late = || Failure::TimedOut("late".into());
        let mut read = Play::new(Effect::Harmless, RetryPolicy::UntilDeadline);
        assert_eq!(read.time(), Duration::from_secs(1));
        read.fail(0, unreachable());
        assert_eq!(read.time(), Duration::from_secs(1));
        read.fail(0, late());
        read.fail(0, late());
        assert_eq!(read.time(), Duration::from_secs(4));
        read.now += Duration::from_secs(7);
        assert_eq!(read.time(), Duration::from_secs(3), "the timeout is capped by the deadline");
        assert_eq!(Play::new(Effect::Numbered, RetryPolicy::UntilDeadline).time(), Duration::from_secs(2));
        assert_eq!(
            Play::new(Effect::Write, RetryPolicy::UntilDeadline).time(),
            TIMEOUT,
            "a write that can't be retried gets the full timeout"
        );
        assert_eq!(Play::new(Effect::Harmless, RetryPolicy::OnceEach).time(), TIMEOUT);
        let alone = Play::new(Effect::Harmless, RetryPolicy::UntilDeadline);
        assert_eq!(alone.retry.until(alone.now, true), alone.now + TIMEOUT);
    }

    #[test]
    fn an_attempt_that_the_deadline_cut_short_keeps_the_earlier_reason() {
        let node = Routes::new(["n0".to_owned()], true).pick(Destination::Read, &[], 0).expect("a node");
        let limit = Limit::from_now(TIMEOUT);
        let mut retry = Retry::new(Effect::Harmless, RetryPolicy::UntilDeadline, limit);
        retry.failed(node, "n0", Failure::Unreachable("refused".into()), Instant::now());
        let next = retry.failed(node, "n0", Failure::Unreachable("timed out".into()), limit.deadline);
        assert_eq!(next, Next::GiveUp(Error::Unavailable("n0: refused".into())));
    }
}
