//! Keeps a new election from interrupting one that is still running.
//!
//! A vote takes two disk syncs on the candidate and two on the voter. On slow disks, that exceeds the election timeout,
//! so each election would be interrupted by the next. After voting, a node therefore treats the election as running
//! ("open") for a while. It neither requests nor grants pre-votes during that time.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::types::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::types::Vote;

/// Maximum time that a node waits for an election to finish after saving its vote. Also the timeout for a vote request.
pub(crate) const ELECTION_WINDOW_MAX: Duration = Duration::from_secs(10);

/// Tracks whether the last election in which this node voted is still running. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ElectionWindow {
    /// The initial value of `State::backoff`, which gives elections more time after each failure. The backoff is reset
    /// to this value after a successful election.
    first_backoff: Backoff,
    state: Arc<Mutex<State>>,
    /// The term of the latest vote. Updated before the vote is written to disk.
    entered: watch::Sender<u64>,
}

#[derive(Debug)]
struct State {
    /// When this node started writing its vote to disk. `None` if no such write is running.
    saving_since: Option<Instant>,
    open_until: Option<Instant>,
    extra: Duration,
    backoff: Backoff,
}

impl ElectionWindow {
    pub(crate) fn new(election_timeout: Duration) -> Self {
        let backoff = Backoff::new(election_timeout, ELECTION_WINDOW_MAX);
        let state = State { saving_since: None, open_until: None, extra: Duration::ZERO, backoff };
        Self { first_backoff: backoff, state: Arc::new(Mutex::new(state)), entered: watch::Sender::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    /// Records that this node has started writing `vote` to disk. `committed_term` is the term of the last committed
    /// entry.
    pub(crate) fn begin_save(&self, vote: &Vote, committed_term: u64) {
        let mut state = self.lock();
        state.saving_since = Some(Instant::now());
        let before = self.entered.send_replace(vote.leader_id.term);
        if vote.leader_id.term > before {
            (state.extra, state.backoff) = match committed_term >= before {
                true => (Duration::ZERO, self.first_backoff),
                false => (state.backoff.pause(), state.backoff),
            };
        }
    }

    /// Records that `vote` has been written to disk.
    ///
    /// If the election has no winner yet, it counts as running for a limited time: twice the duration of the write,
    /// plus extra time if earlier elections have failed.
    pub(crate) fn end_save(&self, vote: &Vote) {
        let mut state = self.lock();
        let took = state.saving_since.take().map(|since| since.elapsed()).unwrap_or_default();
        state.open_until = (!vote.committed).then(|| Instant::now() + ELECTION_WINDOW_MAX.min(2 * took + state.extra));
    }

    /// Returns a channel with the term of the latest vote, even if that vote is still being written.
    pub(crate) fn entered(&self) -> watch::Receiver<u64> {
        self.entered.subscribe()
    }

    pub(crate) fn is_saving(&self) -> bool {
        self.lock().saving_since.is_some()
    }

    /// Returns whether the election is still running.
    pub(crate) fn is_open(&self) -> bool {
        let state = self.lock();
        let is_open = state.saving_since.is_some() || state.open_until.is_some_and(|until| Instant::now() < until);
        is_open && !mutant!(ElectionCutShort)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const STEP: Duration = Duration::from_millis(100);

    /// Saves a vote, which takes `STEP`, and returns the milliseconds for which the window then stays open.
    async fn open_for(window: &ElectionWindow, vote: Vote, committed_term: u64) -> u128 {
        window.begin_save(&vote, committed_term);
        advance(STEP).await;
        assert!(window.is_open());
        window.end_save(&vote);
        let saved = Instant::now();
        while window.is_open() {
            advance(STEP).await;
        }
        saved.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn windows_get_longer_until_an_entry_commits() {
        let window = ElectionWindow::new(Duration::from_secs(2));
        let mut lengths = Vec::new();
        for (term, committed_term) in [(2, 1), (3, 1), (4, 1), (5, 1), (6, 1), (7, 6), (8, 6)] {
            lengths.push(open_for(&window, Vote::new(term, 1), committed_term).await);
        }
        assert_eq!(lengths, [200, 2200, 4200, 8200, 10_000, 200, 2200]);
        assert_eq!(open_for(&window, Vote::new_committed(8, 1), 6).await, 0, "a winner ends the window");
    }
}
