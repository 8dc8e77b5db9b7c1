//! Determines whether a watcher that fell behind the retained history missed any changes to the keys it watches.

use std::sync::Arc;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;

use crate::Shared;
use crate::history::{Changes, Compacted, Cursor};
use crate::scan::{ChunkLimit, KeyRange, Order};

/// Maximum number of search attempts. A search restarts if the history it is reading gets evicted.
const ATTEMPTS_MAX: u32 = 5;

/// Checks whether a watcher missed any changes to its key range because they were evicted from the history. The search
/// runs in steps and holds no lock between them.
///
/// Missed deletions are looked up in the deletion index. To find missed writes, the search looks for a record whose
/// `mod_revision` is among the evicted revisions. It checks both the live records and the overwritten records that are
/// still in the history.
pub struct Search {
    shared: Arc<Shared>,
    after: u64,
    range: KeyRange,
    /// The oldest available revision when the search started. All later changes were still in the history.
    oldest: u64,
    /// The key range that remains to be scanned. Once this is `None`, the search moves on to the change history.
    keys: Option<KeyRange>,
    changes: Cursor,
    attempts: u32,
}

impl Search {
    pub(crate) fn new(shared: &Arc<Shared>, after: u64, range: &KeyRange) -> Result<Self, Compacted> {
        let (shared, range) = (shared.clone(), range.clone());
        let mut search =
            Self { shared, after, range, oldest: 0, keys: None, changes: Cursor::after(after), attempts: 0 };
        search.begin()?;
        Ok(search)
    }

    fn begin(&mut self) -> Result<(), Compacted> {
        let state = self.shared.read();
        let oldest = state.pairs.history_stats().oldest;
        let has_deletions = self.after < oldest && state.pairs.forgotten_deletions().last_in(&self.range) > self.after;
        drop(state);
        if has_deletions || self.attempts == ATTEMPTS_MAX {
            return Err(Compacted { oldest });
        }
        self.attempts += 1;
        (self.oldest, self.keys, self.changes) = (oldest, Some(self.range.clone()), Cursor::after(oldest));
        Ok(())
    }

    /// Scans the next chunk of keys or changes.
    ///
    /// Returns `None` if more steps are needed. If no change was missed, the final step returns the revision from which
    /// the watcher can resume. That revision may itself have been evicted during the search.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if a change was missed, or if the history is evicted too quickly for the search to finish.
    pub fn step(&mut self) -> Result<Option<u64>, Compacted> {
        if self.after >= self.oldest {
            return Ok(Some(self.after));
        }
        if mutant!(ForgottenUnsearched) {
            return Ok(Some(self.oldest));
        }
        let missed = self.after + 1..=self.oldest;
        let (has_missed, is_end) = if let Some(keys) = self.keys.take() {
            let state = self.shared.read();
            let found = state.pairs.scan(state.pairs.revision(), &keys, ChunkLimit::default(), Order::Ascending);
            drop(state);
            self.keys = found.next.map(|next| keys.starting_at(Bytes::copy_from_slice(next.as_slice())));
            (found.pairs.iter().any(|record| missed.contains(&record.mod_revision())), false)
        } else {
            let found = self.shared.read().pairs.changes(self.changes, &self.range, ChunkLimit::default());
            let Ok(found) = found.map(Changes::from) else {
                self.begin()?;
                return Ok(None);
            };
            self.changes = found.next;
            let mut replaced = found.changes.iter().filter_map(|change| change.old.as_ref());
            (replaced.any(|old| missed.contains(&old.mod_revision)), found.is_end)
        };
        if has_missed {
            return Err(Compacted { oldest: self.oldest });
        }
        Ok(is_end.then_some(self.oldest))
    }
}
