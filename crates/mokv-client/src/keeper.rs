//! Renews all leases of a client from one background task, over a single stream.
//!
//! [`Schedule`] decides when to renew a lease and when to switch nodes. [`Keeper`] performs the I/O.
//!
//! The client measures a lease's TTL from the time it *sent* the last acknowledged renewal. The server starts counting
//! later, so the client's estimate is conservative. When the estimate runs out, the lease is reported as lost even if
//! it still exists on the server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_proto::api::{KeepLeaseAliveRequest, KeepLeaseAliveResponse};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Streaming};

use crate::error::Error;
use crate::transport::calls::{Nodes, Opened};
use crate::transport::retry::{Limit, RetryPolicy};

/// Number of renewals per TTL period. Renewing after a third of the TTL leaves time to retry on two other nodes.
const RENEWALS_PER_TTL: u32 = 3;
/// Divisor for the renewal timeout. If a node doesn't respond within a quarter of the TTL, the client tries another
/// node. This is short enough for a lease to survive two unresponsive nodes in a row.
const SILENCES_PER_TTL: u32 = 4;
/// Upper bound on the timeout for a lease renewal, regardless of the TTL.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// How long to wait for late responses on the old keepalive stream after switching to another node. This equals a
/// node's default `request-timeout`.
const LATE_MAX: Duration = Duration::from_secs(10);
/// Delay before reconnecting after a failure, to avoid flooding a cluster that has no leader.
const PAUSE: Duration = Duration::from_millis(50);

/// The client's view of a lease's lifetime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Life {
    /// The lease will not expire before this instant.
    Until(Instant),
    Lost,
}

impl Life {
    pub(crate) fn is_certain(self, now: Instant) -> bool {
        matches!(self, Self::Until(until) if until > now)
    }
}

/// Keeps a client's leases alive. A background task runs for as long as there are leases to renew.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    state: Mutex<State>,
    /// Wakes the renewal task when a lease is added or released.
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    schedule: Schedule,
    lives: BTreeMap<u64, watch::Sender<Life>>,
    /// The task that renews the leases. It exits when no leases are left or its runtime shuts down.
    task: Option<AbortHandle>,
}

impl State {
    /// Notifies lease holders of new expiry times and lost leases.
    fn publish(&mut self) {
        self.lives.retain(|id, life| {
            let now = self.schedule.life(*id);
            life.send_if_modified(|known| std::mem::replace(known, now) != now);
            now != Life::Lost
        });
    }
}

impl Keeper {
    /// Registers a new handle to a lease and starts renewing the lease.
    ///
    /// Returns a generation number and a receiver for the lease's expiry time. Pass the generation number to
    /// [`Keeper::release`] when the handle is dropped.
    pub(crate) fn add(
        self: &Arc<Self>,
        nodes: &Arc<Nodes>,
        id: u64,
        ttl: Duration,
        certain_until: Instant,
    ) -> (u64, watch::Receiver<Life>) {
        let now = Instant::now();
        let mut state = self.lock();
        // Remove expired leases first. The application may already have seen such a lease as lost, so a new handle must
        // not make it valid again.
        state.schedule.lose_overdue(now);
        state.publish();
        let generation = state.schedule.add(id, ttl, certain_until, now);
        let known = state.schedule.life(id);
        let life = state.lives.entry(id).or_insert_with(|| watch::Sender::new(known)).subscribe();
        state.publish();
        drop(state);
        self.ensure_running(nodes);
        self.changed.notify_one();
        (generation, life)
    }

    /// Starts the renewal task if there are leases to renew and the task isn't running.
    pub(crate) fn ensure_running(self: &Arc<Self>, nodes: &Arc<Nodes>) {
        let mut state = self.lock();
        let is_running = state.task.as_ref().is_some_and(|task| !task.is_finished());
        if !is_running && state.schedule.silence().is_some() {
            let (keeper, nodes) = (Arc::clone(self), Arc::clone(nodes));
            state.task = Some(tokio::spawn(async move { keeper.run(nodes).await }).abort_handle());
        }
    }

    /// Unregisters one holder of a lease. Renewals stop when the last holder is gone.
    pub(crate) fn release(&self, id: u64, generation: u64) {
        let mut state = self.lock();
        if state.schedule.release(id, generation) {
            state.lives.remove(&id);
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Stops renewing a lease and notifies all of its holders that it is lost.
    pub(crate) fn give_up(&self, id: u64) {
        let mut state = self.lock();
        state.schedule.lose(id);
        state.publish();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sender for the requests of a keepalive stream. An unbounded channel is safe, because each lease has at most one
/// renewal in flight.
type Questions = mpsc::UnboundedSender<KeepLeaseAliveRequest>;

/// Methods that run in the background renewal task.
impl Keeper {
    async fn run(self: Arc<Self>, nodes: Arc<Nodes>) {
        let mut late_readers = JoinSet::new();
        while let Some(silence) = self.silence() {
            match self.open(&nodes, silence).await {
                Ok((questions, mut opened)) => {
                    if let Ended::NodeFailed = self.keep(&questions, &mut opened.stream).await {
                        opened.source.avoid();
                        let pending = self.lock().schedule.asked.clone();
                        late_readers.spawn(timeout(LATE_MAX, self.clone().read_late(opened.stream, pending)));
                        while late_readers.try_join_next().is_some() {}
                        sleep(PAUSE).await;
                    }
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Removes expired leases and returns the timeout for opening the next keepalive stream. Returns `None` if no
    /// leases are left, in which case the renewal task must exit.
    fn silence(&self) -> Option<Duration> {
        let mut state = self.lock();
        state.schedule.lose_overdue(Instant::now());
        state.publish();
        let silence = state.schedule.silence();
        if silence.is_none() {
            // Clear the task handle while holding the lock, so that a concurrent `add` starts a new task.
            state.task = None;
        }
        silence
    }

    async fn open(
        &self,
        nodes: &Arc<Nodes>,
        silence: Duration,
    ) -> Result<(Questions, Opened<Streaming<KeepLeaseAliveResponse>>), Error> {
        let opened = nodes.open(RetryPolicy::UntilDeadline, Limit::from_now(silence), |attempt| {
            let (questions, asked) = mpsc::unbounded_channel();
            // Don't set a gRPC deadline, because it would limit the lifetime of the whole stream.
            let request = Request::new(UnboundedReceiverStream::new(asked));
            async move { Ok((questions, attempt.kv().keep_lease_alive(request).await?.into_inner())) }
        });
        let Opened { source, stream: (questions, answers) } = opened.await?;
        self.lock().schedule.begin(Instant::now());
        Ok((questions, Opened { source, stream: answers }))
    }

    /// Sends renewals and processes their responses until the node fails or no leases are left.
    async fn keep(&self, questions: &Questions, answers: &mut Streaming<KeepLeaseAliveResponse>) -> Ended {
        loop {
            let wake_at = match self.ask(questions) {
                Ok(wake_at) => wake_at,
                Err(ended) => return ended,
            };
            tokio::select! {
                biased;
                answer = answers.message() => match answer {
                    Ok(Some(answer)) => {
                        let mut state = self.lock();
                        let ttl = Duration::from_millis(answer.ttl_ms);
                        state.schedule.answered(answer.lease_id, ttl, Instant::now());
                        state.publish();
                    }
                    Ok(None) | Err(_) => return Ended::NodeFailed,
                },
                () = self.changed.notified() => {}
                () = sleep_until(wake_at) => {}
            }
        }
    }

    /// Reads the responses to renewals that have timed out. If the whole cluster is slow, every renewal times out, and
    /// only these late responses keep the leases alive.
    async fn read_late(
        self: Arc<Self>,
        mut answers: Streaming<KeepLeaseAliveResponse>,
        mut pending: BTreeMap<u64, Renewal>,
    ) {
        while let Ok(Some(answer)) = answers.message().await {
            let Some(renewal) = pending.remove(&answer.lease_id) else { continue };
            let mut state = self.lock();
            state.schedule.apply(renewal, Duration::from_millis(answer.ttl_ms), Instant::now());
            state.publish();
        }
    }

    /// Sends all renewals that are due, and returns the time at which the task should wake up next.
    fn ask(&self, questions: &Questions) -> Result<Instant, Ended> {
        let mut state = self.lock();
        let now = Instant::now();
        state.schedule.lose_overdue(now);
        state.publish();
        if state.schedule.silent_at().is_some_and(|at| at <= now) {
            return Err(Ended::NodeFailed);
        }
        for lease_id in state.schedule.take_due(now) {
            questions.send(KeepLeaseAliveRequest { lease_id }).map_err(|_| Ended::NodeFailed)?;
        }
        state.schedule.wake_at().ok_or(Ended::NothingToKeep)
    }
}

/// The reason why a keepalive stream was closed.
enum Ended {
    NodeFailed,
    NothingToKeep,
}

/// Tracks when each lease must be renewed and when it expires. Callers pass in the current time.
#[derive(Debug, Default)]
struct Schedule {
    kept: BTreeMap<u64, Kept>,
    generations: u64,
    /// The unanswered renewals of the current stream, by lease ID. An entry may remain after its lease is released.
    asked: BTreeMap<u64, Renewal>,
}

/// A renewal that has been sent, but not yet answered.
#[derive(Debug, Clone, Copy)]
struct Renewal {
    id: u64,
    generation: u64,
    asked: Instant,
}

#[derive(Debug)]
struct Kept {
    ttl: Duration,
    holders: usize,
    /// Unique number for this entry. If a lease is lost and its ID is reused, the number prevents old handles from
    /// releasing the new lease.
    generation: u64,
    certain_until: Instant,
    /// Time at which the next renewal is due.
    due: Instant,
}

impl Kept {
    fn interval(&self) -> Duration {
        self.ttl / RENEWALS_PER_TTL
    }

    fn silence(&self) -> Duration {
        (self.ttl / SILENCES_PER_TTL).min(SILENCE_MAX)
    }
}

impl Schedule {
    /// Registers a handle to a lease. Returns a generation number, which distinguishes the lease from earlier ones with
    /// the same ID.
    fn add(&mut self, id: u64, ttl: Duration, certain_until: Instant, now: Instant) -> u64 {
        let certain = certain_until.saturating_duration_since(now);
        let due = now + certain.saturating_sub(ttl - ttl / RENEWALS_PER_TTL);
        let generations = &mut self.generations;
        let kept = self.kept.entry(id).or_insert_with(|| {
            *generations += 1;
            Kept { ttl, holders: 0, generation: *generations, certain_until, due }
        });
        kept.holders += 1;
        kept.certain_until = certain_until.max(kept.certain_until);
        kept.generation
    }

    /// Unregisters a holder of the lease. Returns `true` if it was the last holder.
    fn release(&mut self, id: u64, generation: u64) -> bool {
        let Some(kept) = self.kept.get_mut(&id).filter(|kept| kept.generation == generation) else { return false };
        kept.holders -= 1;
        let is_free = kept.holders == 0;
        if is_free {
            self.kept.remove(&id);
        }
        is_free
    }

    fn lose(&mut self, id: u64) {
        self.kept.remove(&id);
    }

    fn lose_overdue(&mut self, now: Instant) {
        self.kept.retain(|_, kept| kept.certain_until > now);
    }

    fn life(&self, id: u64) -> Life {
        self.kept.get(&id).map_or(Life::Lost, |kept| Life::Until(kept.certain_until))
    }

    /// Returns the shortest renewal timeout of all leases, or `None` if there are no leases.
    fn silence(&self) -> Option<Duration> {
        self.kept.values().map(Kept::silence).min()
    }

    /// Resets the schedule for a new stream. Pending renewals are discarded, and every lease becomes due immediately,
    /// because renewals may have been missed during the outage.
    fn begin(&mut self, now: Instant) {
        self.asked.clear();
        for kept in self.kept.values_mut() {
            kept.due = now;
        }
    }

    /// Returns the leases that are due for renewal and marks them as pending. Leases with a renewal already in flight
    /// are skipped.
    fn take_due(&mut self, now: Instant) -> Vec<u64> {
        let mut due = Vec::new();
        for (id, kept) in &mut self.kept {
            if kept.due <= now && !self.asked.contains_key(id) {
                kept.due = now + kept.interval();
                self.asked.insert(*id, Renewal { id: *id, generation: kept.generation, asked: now });
                due.push(*id);
            }
        }
        due
    }

    /// Records a response on the current stream.
    fn answered(&mut self, id: u64, ttl: Duration, now: Instant) {
        if let Some(renewal) = self.asked.remove(&id) {
            self.apply(renewal, ttl, now);
        }
    }

    /// Handles the response to a renewal: extends the lease's local deadline to `ttl` after the renewal was sent.
    fn apply(&mut self, Renewal { id, generation, asked }: Renewal, ttl: Duration, now: Instant) {
        let Some(kept) = self.kept.get_mut(&id).filter(|kept| kept.generation == generation) else { return };
        // Stop renewing the lease if it no longer exists, which the server reports as a zero TTL. Also stop if the
        // lease has expired locally, because the application may already have seen it as lost.
        if ttl.is_zero() || kept.certain_until <= now {
            self.kept.remove(&id);
        } else {
            kept.certain_until = kept.certain_until.max(asked + ttl);
        }
    }

    /// Returns the earliest time at which a pending renewal times out.
    fn silent_at(&self) -> Option<Instant> {
        let silent_at = |(id, kept): (&u64, &Kept)| Some(self.asked.get(id)?.asked + kept.silence());
        self.kept.iter().filter_map(silent_at).min()
    }

    /// Returns the time of the next renewal, timeout or expiry, or `None` if there are no leases.
    fn wake_at(&self) -> Option<Instant> {
        let due = self.kept.iter().filter(|(id, _)| !self.asked.contains_key(id)).map(|(_, kept)| kept.due);
        let ends = self.kept.values().map(|kept| kept.certain_until);
        due.chain(ends).chain(self.silent_at()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(9);

    /// A test clock that converts seconds since the start of the test into instants.
    struct Clock(Instant);

    impl Clock {
        fn at(&self, seconds: u64) -> Instant {
            self.0 + Duration::from_secs(seconds)
        }
    }

    fn one_lease() -> (Clock, Schedule) {
        let clock = Clock(Instant::now());
        let mut schedule = Schedule::default();
        schedule.add(7, TTL, clock.at(9), clock.at(0));
        (clock, schedule)
    }

    #[test]
    fn ttl_is_measured_from_the_renewal_request() {
        let (clock, mut schedule) = one_lease();
        assert_eq!(schedule.wake_at(), Some(clock.at(3)));
        assert_eq!(schedule.take_due(clock.at(2)), []);
        assert_eq!(schedule.take_due(clock.at(3)), [7]);
        assert_eq!(schedule.take_due(clock.at(7)), [], "a renewal is already pending");
        schedule.answered(7, TTL, clock.at(4));
        assert_eq!(schedule.life(7), Life::Until(clock.at(3 + 9)));
        assert_eq!(schedule.wake_at(), Some(clock.at(6)));
        // A lease that is added with little time left is renewed immediately.
        schedule.add(8, TTL, clock.at(6), clock.at(4));
        assert_eq!(schedule.take_due(clock.at(4)), [8]);
    }

    #[test]
    fn lost_lease_is_never_revived() {
        let (clock, mut schedule) = one_lease();
        schedule.take_due(clock.at(3));
        assert!(schedule.life(7).is_certain(clock.at(8)) && !schedule.life(7).is_certain(clock.at(9)));
        // The response arrives after the lease has expired locally, so the lease stays lost.
        schedule.answered(7, TTL, clock.at(9));
        assert_eq!(schedule.life(7), Life::Lost);

        let (clock, mut schedule) = one_lease();
        schedule.take_due(clock.at(3));
        schedule.answered(7, Duration::ZERO, clock.at(4));
        assert_eq!((schedule.life(7), schedule.wake_at()), (Life::Lost, None), "it was revoked");

        let (clock, mut schedule) = one_lease();
        schedule.lose_overdue(clock.at(9));
        assert_eq!((schedule.life(7), schedule.silence()), (Life::Lost, None));
    }

    #[test]
    fn all_leases_are_renewed_after_a_failover() {
        let (clock, mut schedule) = one_lease();
        schedule.add(8, TTL * 10, clock.at(90), clock.at(0));
        assert_eq!(schedule.silence(), Some(SILENCE_MAX));
        schedule.take_due(clock.at(3));
        assert_eq!(schedule.silent_at(), Some(clock.at(5)));
        assert_eq!(schedule.wake_at(), Some(clock.at(5)));
        schedule.begin(clock.at(5));
        assert_eq!(schedule.silent_at(), None);
        assert_eq!(schedule.take_due(clock.at(5)), [7, 8]);
        // The TTL is measured from the renewal sent on the new stream (5 s + 9 s).
        schedule.answered(7, TTL, clock.at(6));
        assert_eq!(schedule.life(7), Life::Until(clock.at(14)));
    }

    #[test]
    fn late_response_counts_from_its_own_request_and_only_for_its_own_lease() {
        let (clock, mut schedule) = one_lease();
        schedule.take_due(clock.at(3));
        let late = schedule.asked[&7];
        schedule.begin(clock.at(5));
        schedule.take_due(clock.at(5));
        schedule.apply(late, TTL, clock.at(6));
        assert_eq!(schedule.life(7), Life::Until(clock.at(3 + 9)));

        schedule.lose(7);
        schedule.add(7, TTL / 3, clock.at(9), clock.at(6));
        schedule.apply(late, TTL, clock.at(7));
        assert_eq!(schedule.life(7), Life::Until(clock.at(9)), "the ID now belongs to another lease");
    }

    #[test]
    fn ttl_leaves_time_to_try_three_nodes() {
        let start = Instant::now();
        let ttl = Duration::from_secs(6);
        let mut schedule = Schedule::default();
        schedule.add(7, ttl, start + ttl, start);
        let mut now = schedule.wake_at().expect("a renewal");
        for _ in 0..2 {
            assert_eq!(schedule.take_due(now), [7]);
            now = schedule.silent_at().expect("a pending renewal");
            schedule.begin(now);
        }
        assert!(start + ttl - now >= Duration::from_secs(1), "too late: {:?}", now - start);
    }

    #[test]
    fn pending_renewal_does_not_extend_a_new_lease_with_the_same_id() {
        let (clock, mut schedule) = one_lease();
        schedule.take_due(clock.at(3));
        assert!(schedule.release(7, 1));
        schedule.add(7, TTL, clock.at(10), clock.at(4));
        assert_eq!(schedule.take_due(clock.at(8)), [], "only one renewal may be pending");
        schedule.answered(7, TTL, clock.at(8));
        assert_eq!(schedule.life(7), Life::Until(clock.at(10)));
        assert_eq!(schedule.take_due(clock.at(8)), [7]);
    }

    #[test]
    fn lease_is_renewed_until_the_last_holder_releases_it() {
        let (clock, mut schedule) = one_lease();
        assert_eq!(schedule.add(7, TTL, clock.at(8), clock.at(1)), 1);
        assert_eq!(schedule.life(7), Life::Until(clock.at(9)));
        assert!(!schedule.release(7, 1));
        assert!(schedule.release(7, 1));
        assert_eq!(schedule.silence(), None);
    }

    #[test]
    fn stale_holder_cannot_release_a_new_lease_with_the_same_id() {
        let (clock, mut schedule) = one_lease();
        schedule.lose(7);
        assert_eq!(schedule.add(7, TTL, clock.at(10), clock.at(1)), 2);
        assert!(!schedule.release(7, 1));
        assert_eq!(schedule.life(7), Life::Until(clock.at(10)));
        assert!(schedule.release(7, 2));
    }
}
