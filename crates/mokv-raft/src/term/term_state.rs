//! What a node knows and has promised in its current term. Confirmation rounds, early commit and read leases rest on it.
//!
//! openraft's metrics can lag behind a vote or a commit. This state is instead updated *before* each such step, under
//! one lock:
//!
//! - The **term** rises before the vote is written.
//! - The leader's **mark** rises before openraft gets an acknowledgement, and before a follower hears of the leader's
//!   sync. Nothing is therefore committed above the mark.
//! - A follower that supports a read lease makes a **promise**. When its term rises, the rest of the promise becomes a
//!   **hold**, during which the node neither sends nor counts acknowledgements. Every majority includes a node that has
//!   promised or the old leader itself, so no later term commits anything while the lease lasts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lease_clock::LeaseClock;
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::NodeId;
use mokv_proto::internal::{ConfirmRequest, ConfirmResponse, LeaderMark, LogId, Matched};

/// Maximum number of voters among which the leader and one follower are a majority.
const EARLY_COMMIT_VOTERS_MAX: usize = 3;

/// Time for which the leader takes no lease once it is ready to transfer its leadership.
const TRANSFER_PAUSE: Duration = Duration::from_secs(1);

/// Settings of the leader's read lease.
#[derive(Debug, Clone, Copy)]
pub struct LeaseOptions {
    /// Length of a lease. If it is zero, this node takes no lease and makes no promise.
    pub length: Duration,
    /// The clock that measures leases and promises.
    pub clock: LeaseClock,
}

impl Default for LeaseOptions {
    fn default() -> Self {
        Self { length: Duration::ZERO, clock: LeaseClock::System }
    }
}

impl LeaseOptions {
    /// Returns the length of a promise. It outlasts the lease even if the leader's clock is 10% slow and this node's is
    /// 10% fast.
    pub fn promise(&self) -> Duration {
        self.length + self.length / 4
    }
}

/// Handle to a node's term, mark, promise and lease. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TermState {
    node_id: NodeId,
    lease: LeaseOptions,
    state: Arc<Mutex<State>>,
}

/// All times are readings of the [`LeaseClock`].
#[derive(Debug, Default)]
struct State {
    term: u64,
    /// The highest term that the other members reported when this node started. `None` until the startup check in
    /// `rejoin_check.rs` is over.
    reported_term: Option<u64>,
    promise_until: Option<Duration>,
    hold_until: Option<Duration>,
    leading: Leading,
    following: Following,
}

/// The leader's state in one term. All indexes belong to entries of that term.
#[derive(Debug, Default)]
struct Leading {
    /// The voters of the committed membership. Empty while the membership changes, or if this node does not lead.
    voters: Vec<NodeId>,
    /// Index of the latest membership entry.
    changed_at: u64,
    acknowledged: BTreeMap<NodeId, u64>,
    /// The last acknowledged log index of each member that still has disk space.
    with_room: BTreeMap<NodeId, u64>,
    /// The members that could not store the last snapshot sent to them.
    refused_snapshots: BTreeSet<NodeId>,
    mark: Option<u64>,
    /// Index of the last entry whose sync the leader has announced.
    announced: u64,
    lease_until: Option<Duration>,
    /// When the latest promises that the leader has asked for are expected to end.
    promises_end: Duration,
    /// No lease is requested before this time.
    paused_until: Duration,
}

/// A follower's state in one term. All indexes belong to entries of that term.
#[derive(Debug, Default)]
struct Following {
    acknowledged: u64,
    leader_synced: u64,
    committed: u64,
}

impl TermState {
    /// Creates the state of a node that starts in `term`. `longest_promise` is the longest promise that an earlier
    /// process on this data directory may have made.
    pub fn new(node_id: NodeId, term: u64, lease: LeaseOptions, longest_promise: Duration) -> Self {
        let may_be_bound = !longest_promise.is_zero() && !mutant!(PromiseLostAtRestart);
        let until = may_be_bound.then(|| lease.clock.now() + longest_promise);
        let state = State { term, promise_until: until, hold_until: until, ..State::default() };
        Self { node_id, lease, state: Arc::new(Mutex::new(state)) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.lock().term
    }

    /// Raises the term. Call this before the vote is written.
    pub fn enter(&self, term: u64) {
        let mut state = self.lock();
        if term > state.term {
            (state.term, state.leading, state.following) = (term, Leading::default(), Following::default());
            state.hold_until = state.promise_until.filter(|_| !mutant!(RefusalEndsPromise));
        }
    }

    /// Records the highest term that the other members reported when this node started. Before this call, the node
    /// confirms no leader's term. Afterwards, it confirms only terms that are at least `term`.
    pub fn note_reported_term(&self, term: u64) {
        self.lock().reported_term = Some(term);
    }

    /// Returns the highest term that the other members reported when this node started, or `None` while it is still
    /// asking them.
    pub(crate) fn reported_term(&self) -> Option<u64> {
        self.lock().reported_term
    }

    /// Answers one request of a confirmation round. Makes the requested promise if `may_promise` is set and this node's
    /// own setting allows a promise of that length.
    pub fn confirm(&self, request: &ConfirmRequest, may_promise: bool) -> ConfirmResponse {
        let mut state = self.lock();
        let is_current = request.term == state.term || mutant!(ConfirmIgnoresTerm);
        let confirmed = is_current && state.reported_term.is_some_and(|reported| request.term >= reported);
        let wanted = Duration::from_micros(request.promise_us);
        let promised = confirmed && may_promise && !wanted.is_zero() && wanted <= self.lease.promise();
        if promised {
            state.promise_until = state.promise_until.max(Some(self.lease.clock.now() + wanted));
            state.hold_until.take_if(|_| mutant!(NewPromiseEndsHold));
        }
        let leader = if confirmed { state.leader_mark() } else { None };
        ConfirmResponse { number: request.number, confirmed, promised, leader, applied: None }
    }

    /// Returns the time for which this node must still hold back acknowledgements, or `None` if it is free.
    pub fn hold(&self) -> Option<Duration> {
        let mut state = self.lock();
        let left = state.hold_until?.checked_sub(self.lease.clock.now()).filter(|left| !left.is_zero());
        state.hold_until.take_if(|_| left.is_none());
        left
    }

    /// Waits until this node may send and count acknowledgements.
    pub(crate) async fn hold_over(&self) {
        while let Some(left) = self.hold() {
            tokio::time::sleep(left).await;
        }
    }

    /// Records that the log gets the membership entry `entry`. Call this before the entry can be replicated.
    pub(crate) fn begin_change(&self, entry: LogId) {
        let mut state = self.lock();
        if entry.term == state.term {
            state.leading.changed_at = entry.index;
            state.leading.voters.clear();
            state.leading.lease_until.take_if(|_| !mutant!(ChangeUnderLease));
        }
    }

    /// Records that this node leads `term`, and that the membership at `index` is committed and has these `voters`.
    pub(crate) fn settle(&self, term: u64, index: u64, voters: Vec<NodeId>) {
        let mut state = self.lock();
        if term == state.term && index >= state.leading.changed_at {
            debug_assert!(!voters.is_empty(), "no voters would mean that the membership is changing");
            state.leading.voters = voters;
        }
    }

    /// Returns whether `member` is known not to vote. Only the leader knows.
    pub(crate) fn is_learner(&self, member: NodeId) -> bool {
        let voters = &self.lock().leading.voters;
        !voters.is_empty() && !voters.contains(&member)
    }

    /// Raises the leader's mark to the highest entry that the acknowledgements could commit. Call this before openraft
    /// learns that `member` has synced `entry`.
    pub(crate) fn count_acknowledgement(&self, member: NodeId, entry: LogId) {
        let mut state = self.lock();
        if entry.term != state.term {
            return;
        }
        assert_ne!(member, self.node_id, "the leader counts only once towards a majority");
        debug_assert!(
            state.hold_until.is_none() || mutant!(NewLeaderSkipsOwnHold),
            "a leader commits nothing while an earlier leader's read lease may be valid"
        );
        let Leading { voters, acknowledged, mark, .. } = &mut state.leading;
        let known = acknowledged.entry(member).or_default();
        *known = entry.index.max(*known);
        let indexes = || voters.iter().filter_map(|voter| acknowledged.get(voter).copied());
        // Together with the leader, half of the voters are a majority.
        let has_majority = |index: &u64| indexes().filter(|other| other >= index).count() >= voters.len() / 2;
        let reach = if voters.is_empty() { Some(entry.index) } else { indexes().filter(has_majority).max() };
        *mark = reach.max(*mark);
    }

    /// Records whether `member` had disk space when it sent the acknowledgement `matched`.
    pub(crate) fn note_room(&self, member: NodeId, matched: &Matched) {
        let with_room = &mut self.lock().leading.with_room;
        match matched.log_id.filter(|_| !matched.disk_full || mutant!(FullFlagIgnored)) {
            Some(entry) => with_room.insert(member, entry.index),
            None => with_room.remove(&member),
        };
    }

    /// Returns the highest acknowledged index among the voters that still have disk space.
    pub(crate) fn acknowledged_with_room(&self) -> Option<u64> {
        let Leading { voters, with_room, .. } = &self.lock().leading;
        voters.iter().filter_map(|voter| with_room.get(voter).copied()).max()
    }

    /// Records whether `member` refused a snapshot that this node sent as the leader of `term`. Does nothing if the
    /// term has changed since.
    pub(crate) fn note_snapshot(&self, term: u64, member: NodeId, is_refused: bool) {
        let mut state = self.lock();
        if term == state.term {
            match is_refused {
                true => state.leading.refused_snapshots.insert(member),
                false => state.leading.refused_snapshots.remove(&member),
            };
        }
    }

    /// Returns whether `member` could not store the last snapshot that was sent to it in this term.
    pub fn has_refused_snapshot(&self, member: NodeId) -> bool {
        self.lock().leading.refused_snapshots.contains(&member)
    }

    /// Returns the leader's mark, or `None` if this node has not raised it in this term.
    pub fn mark(&self) -> Option<LogId> {
        self.lock().mark()
    }

    /// Returns the mark and the voters, or `None` if this node cannot vouch for them as the leader.
    pub fn leader_mark(&self) -> Option<LeaderMark> {
        self.lock().leader_mark()
    }

    /// Returns whether the membership allows a follower to commit entries early.
    pub(crate) fn allows_early_commit(&self) -> bool {
        self.lock().allows_early_commit()
    }

    /// Records that the leader has synced `entry`. Returns whether followers may be told.
    pub(crate) fn announce(&self, entry: LogId) -> bool {
        let mut state = self.lock();
        let is_allowed = entry.term == state.term && state.allows_early_commit();
        if is_allowed {
            let leading = &mut state.leading;
            leading.announced = leading.announced.max(entry.index);
            if !mutant!(EarlyCommitUnmarked) {
                leading.mark = leading.mark.max(Some(entry.index));
                assert!(leading.mark >= Some(leading.announced), "no follower commits above the leader's mark");
            }
        }
        is_allowed
    }

    /// Records that this follower acknowledges `entry`. Returns the entry that this commits, if any.
    pub(crate) fn acknowledge(&self, entry: LogId) -> Option<LogId> {
        self.follow(entry.term, |following| following.acknowledged = following.acknowledged.max(entry.index))
    }

    /// Records how far the leader has synced its log. Returns the entry that this commits, if any.
    pub(crate) fn hear_of_sync(&self, leader: &LeaderMark) -> Option<LogId> {
        if leader.synced_index == 0 || !leader.voters.contains(&self.node_id) {
            return None;
        }
        let is_majority = leader.voters.len() <= EARLY_COMMIT_VOTERS_MAX;
        let term = leader.mark.filter(|_| is_majority)?.term;
        self.follow(term, |following| following.leader_synced = following.leader_synced.max(leader.synced_index))
    }

    /// Returns whether the leader has announced its sync of `entry`. Reads then wait until the entry is committed.
    pub(crate) fn is_announced(&self, entry: LogId) -> bool {
        let state = self.lock();
        entry.term == state.term && entry.index <= state.following.leader_synced
    }

    fn follow(&self, term: u64, update: impl FnOnce(&mut Following)) -> Option<LogId> {
        let mut state = self.lock();
        if term != state.term {
            return None;
        }
        let following = &mut state.following;
        update(following);
        let index = following.acknowledged.min(following.leader_synced);
        assert!(index >= following.committed, "the commit index of a follower never falls");
        (index > std::mem::replace(&mut following.committed, index)).then_some(LogId { term, index })
    }

    /// Begins a round that asks for a lease. Returns the round's start and the length of the promise to ask for, or
    /// `None` if the leader may take no lease now.
    pub(crate) fn begin_lease_round(&self) -> Option<(Duration, Duration)> {
        let (mut state, now) = (self.lock(), self.lease.clock.now());
        state.leader_mark().filter(|_| now >= state.leading.paused_until)?;
        state.leading.promises_end = now + self.lease.promise();
        Some((now, self.lease.promise()))
    }

    /// Grants the lease of the round that started at `began`, in which a majority of `leader.voters` has promised.
    pub(crate) fn grant_lease(&self, leader: &LeaderMark, began: Duration) {
        let mut state = self.lock();
        if leader.mark.is_some_and(|mark| mark.term == state.term) && leader.voters == state.leading.voters {
            debug_assert!(began + self.lease.length <= state.leading.promises_end, "a lease ends before its promises");
            let from = if mutant!(LeaseFromAnswer) { self.lease.clock.now() } else { began };
            state.leading.lease_until = state.leading.lease_until.max(Some(from + self.lease.length));
        }
    }

    /// Returns the entry that a lease read must wait for, or `None` if this node holds no lease.
    pub fn lease_mark(&self) -> Option<LogId> {
        let state = self.lock();
        state.leading.lease_until.filter(|until| self.lease.clock.now() < *until).and(state.mark())
    }

    /// Stops renewing the lease, and returns the time until its promises end. The next leader could commit nothing
    /// before then.
    pub(crate) fn pause_leases(&self) -> Option<Duration> {
        let mut state = self.lock();
        if state.leading.promises_end.is_zero() {
            return None;
        }
        let now = self.lease.clock.now();
        state.leading.paused_until = now.max(state.leading.promises_end) + TRANSFER_PAUSE;
        state.leading.promises_end.checked_sub(now)
    }
}

impl State {
    fn mark(&self) -> Option<LogId> {
        Some(LogId { term: self.term, index: self.leading.mark? })
    }

    /// A new leader has no mark until an entry of its own term is acknowledged, and cannot tell how far earlier leaders
    /// have committed. A sole voter commits without acknowledgements, so its mark bounds nothing.
    fn leader_mark(&self) -> Option<LeaderMark> {
        let unknown = mutant!(AnswerBeforeOwnEntry).then(LogId::default);
        let mark = self.mark().or(unknown).filter(|_| self.leading.voters.len() > 1)?;
        assert!(
            mark.index >= self.leading.announced || mutant!(EarlyCommitUnmarked),
            "every read index covers the entries that a follower may commit early"
        );
        Some(LeaderMark { mark: Some(mark), voters: self.leading.voters.clone(), synced_index: self.leading.announced })
    }

    /// The leader has a mark only after it has counted an acknowledgement, so its hold is over by then.
    fn allows_early_commit(&self) -> bool {
        let is_free = self.leading.mark.is_some() || mutant!(EarlyCommitUngated);
        is_free && (2..=EARLY_COMMIT_VOTERS_MAX).contains(&self.leading.voters.len())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};

    use super::*;

    const LEASE: Duration = Duration::from_millis(100);

    fn at(term: u64, index: u64) -> LogId {
        LogId { term, index }
    }

    fn node(node_id: NodeId, length: Duration) -> TermState {
        let clock = LeaseClock::Simulated { origin: Instant::now(), rate: 1.0 };
        let state = TermState::new(node_id, 2, LeaseOptions { length, clock }, Duration::ZERO);
        state.note_reported_term(0);
        state
    }

    /// Returns node 1 as the leader of term 2.
    fn leader(voters: u64) -> TermState {
        let state = node(1, LEASE);
        state.settle(2, 1, (1..=voters).collect());
        state
    }

    #[tokio::test(start_paused = true)]
    async fn the_mark_is_the_last_entry_that_a_majority_may_have() {
        let state = leader(5);
        state.count_acknowledgement(2, at(1, 4));
        state.count_acknowledgement(3, at(1, 4));
        state.count_acknowledgement(2, at(2, 9));
        state.count_acknowledgement(6, at(2, 9));
        assert_eq!(state.leader_mark(), None, "earlier terms, a minority and a learner should not count");
        state.count_acknowledgement(3, at(2, 7));
        assert_eq!(state.leader_mark().and_then(|leader| leader.mark), Some(at(2, 7)));

        state.begin_change(at(2, 10));
        state.settle(2, 1, vec![1, 2, 3]);
        state.count_acknowledgement(6, at(2, 10));
        assert_eq!((state.leader_mark(), state.mark()), (None, Some(at(2, 10))), "the voters are not known now");
        state.enter(3);
        assert_eq!(state.mark(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_voter_of_three_commits_what_it_and_the_leader_have_synced() {
        let (three, five) = (leader(3), leader(5));
        for (state, member) in [(&three, 2), (&five, 2), (&five, 3)] {
            state.count_acknowledgement(member, at(2, 5));
        }
        assert!(three.announce(at(2, 8)) && !five.announce(at(2, 8)));
        let announced = three.leader_mark().expect("a mark");
        assert_eq!(announced.mark, Some(at(2, 8)));

        let (voter, learner) = (node(3, LEASE), node(4, LEASE));
        assert_eq!((voter.hear_of_sync(&announced), learner.hear_of_sync(&announced)), (None, None));
        assert_eq!([6, 9, 10].map(|index| voter.acknowledge(at(2, index))), [Some(at(2, 6)), Some(at(2, 8)), None]);
        assert_eq!(learner.acknowledge(at(2, 9)), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_promises_no_more_than_its_own_setting() {
        let request = ConfirmRequest { term: 2, number: 1, promise_us: 125_000 };
        for (length, may_promise, promised) in [(LEASE, true, true), (LEASE, false, false), (LEASE / 2, true, false)] {
            let state = node(2, length);
            let answer = state.confirm(&request, may_promise);
            assert_eq!((answer.confirmed, answer.promised, state.hold()), (true, promised, None));
            advance(LEASE).await;
            state.enter(3);
            assert_eq!(state.hold(), promised.then_some(LEASE / 4));
            assert!(!state.confirm(&request, true).confirmed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_confirms_no_term_that_it_may_have_left_before_a_restart() {
        let state = TermState::new(2, 2, LeaseOptions::default(), Duration::ZERO);
        let confirms = || state.confirm(&ConfirmRequest { term: 2, ..ConfirmRequest::default() }, false).confirmed;
        assert!(!confirms());
        state.note_reported_term(3);
        assert!(!confirms());
        state.note_reported_term(2);
        assert!(confirms());
    }

    /// The simulator cannot show this bug, because openraft sends few entries before the first acknowledgement.
    #[test]
    fn a_new_leader_announces_nothing_before_its_first_acknowledgement() {
        assert!(!leader(3).announce(at(2, 5)), "the leader may still owe a promise");
    }

    /// The simulator cannot show this bug, because a leader asks for promises only after a majority's holds have ended.
    #[test]
    fn a_new_promise_does_not_end_a_hold() {
        let state = node(2, Duration::from_secs(800));
        for term in [2, 3] {
            state.enter(term);
            assert!(state.confirm(&ConfirmRequest { term, number: 0, promise_us: 1_000_000_000 }, true).promised);
        }
        assert!(state.hold().is_some(), "the hold has ended");
    }

    /// The simulator cannot catch this bug, because the leader also polls the disks and learns of a full one almost as
    /// quickly.
    #[test]
    fn a_full_follower_vouches_for_no_announcement() {
        let state = leader(3);
        for (member, index, disk_full) in [(2, 5, false), (3, 7, false), (4, 9, false), (3, 8, true)] {
            state.note_room(member, &Matched { log_id: Some(at(2, index)), disk_full, has_watchers: false });
        }
        assert_eq!(state.acknowledged_with_room(), Some(5), "voter 3 is full, and 4 is a learner");
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "voter 3 is full")]
    fn planted_full_flag_ignored() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::FullFlagIgnored));
        a_full_follower_vouches_for_no_announcement();
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "may still owe a promise")]
    fn planted_early_commit_ungated() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::EarlyCommitUngated));
        a_new_leader_announces_nothing_before_its_first_acknowledgement();
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "the hold has ended")]
    fn planted_new_promise_ends_hold() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::NewPromiseEndsHold));
        a_new_promise_does_not_end_a_hold();
    }
}
