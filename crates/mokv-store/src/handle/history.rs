//! Reads the history of changes and the kept versions, and limits the memory of the history.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::Store;
use crate::history::limit::RecentHistory;
use crate::history::{self, Changes, Compacted, Cursor, HistoryStats};
use crate::read::forgotten::Search;
use crate::scan::{ChunkLimit, KeyRange};
use crate::time::cluster_time::ClusterTime;
use crate::timeline::Timeline;
use crate::timeline::purges::Purges;
use crate::versions::KeptVersions;

impl Store {
    /// Sets the extra memory for recent changes. Call [`Store::expire_history`] regularly to free that memory again.
    pub fn keep_recent_history(&self, recent: RecentHistory) {
        self.shared.write().pairs.history.keep_recent(recent);
    }

    /// Advances the history's clock to `now` and frees a batch of expired changes. Returns `false` if nothing was
    /// freed.
    pub fn expire_history(&self, now: ClusterTime) -> bool {
        let expired = self.shared.write().pairs.history.expire(now);
        expired.is_some()
    }

    /// Returns the restores and purges that the store has been through.
    pub fn timeline(&self) -> Timeline {
        self.shared.read().pairs.timeline.clone()
    }

    /// Returns the latest purge of each key.
    pub fn purges(&self) -> Arc<Purges> {
        self.shared.read().pairs.timeline.purges.clone()
    }

    /// Returns the number of purges up to the last fully applied log entry.
    pub fn settled_purges(&self) -> u64 {
        self.shared.read().settled.purges
    }

    /// Returns the kept versions of `key`.
    pub fn versions(&self, key: &[u8]) -> KeptVersions {
        let pairs = &self.shared.read().pairs;
        let keep = pairs.prefixes.versions_to_keep(key);
        KeptVersions { revision: pairs.revision(), keep, versions: pairs.versions.of_key(key) }
    }

    /// Returns whether any prefix keeps versions.
    pub fn keeps_versions(&self) -> bool {
        self.shared.keeps_versions.load(Ordering::Acquire)
    }

    /// Returns whether versions are kept of any key in `range`.
    pub fn keeps_versions_in(&self, range: &KeyRange) -> bool {
        let prefixes = &self.shared.read().pairs.prefixes;
        range
            .only_key()
            .map_or_else(|| !prefixes.kept_within(range).is_empty(), |key| prefixes.versions_to_keep(key) > 0)
    }

    /// Returns the revision of the last compaction requested through the etcd API, or 0 if there was none.
    pub fn compacted(&self) -> u64 {
        self.shared.read().pairs.compacted()
    }

    /// Returns the next chunk of changes to keys in `range`. A revision is split across chunks only if it exceeds
    /// `limit` on its own.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if changes after `from` have been evicted from the history.
    pub fn changes(&self, from: Cursor, range: &KeyRange, limit: ChunkLimit) -> Result<Changes, Compacted> {
        let state = self.shared.read();
        let (found, purges) = (state.pairs.changes(from, range, limit)?, &state.pairs.timeline.purges);
        let purges = (from.revision() < purges.hidden_before).then(|| Arc::clone(purges));
        drop(state);
        let mut found = Changes::from(found);
        if let Some(purges) = purges {
            found.changes.iter_mut().for_each(|change| purges.redact(change));
        }
        Ok(found)
    }

    /// Advances a cursor past changes outside `range`. To limit its work, it may skip only some of them.
    pub fn skip_unrelated(&self, from: Cursor, range: &KeyRange) -> Cursor {
        let segments = self.shared.read().pairs.history.segments_after(from.revision());
        match history::index::unchanged_until(&segments, range) {
            until if until > from.revision() && !from.is_within() => Cursor::after(until),
            _ => from,
        }
    }

    /// Starts a search for changes to `range` that happened after revision `after` but were evicted from the history.
    ///
    /// # Errors
    ///
    /// Returns [`Compacted`] if an evicted deletion may have affected the range.
    pub fn search_forgotten(&self, after: u64, range: &KeyRange) -> Result<Search, Compacted> {
        Search::new(&self.shared, after, range)
    }

    /// Exempts future large revisions from the history's size limit until [`Store::release_large`] is called. This
    /// gives watchers time to read them.
    pub fn hold_large(&self) {
        self.shared.write().pairs.hold_large();
    }

    /// Allows a large revision that was kept for watchers to be evicted from the history. `revision` must be the oldest
    /// such revision.
    pub fn release_large(&self, revision: u64) {
        let past = self.shared.read().pairs.past(revision - 1);
        // Build the deletion index without holding the lock, so that writers are not blocked.
        let Ok(deletions) = past.map(|past| past.first_deletions()) else { return };
        let garbage = self.shared.write().pairs.release_large(revision, &deletions);
        drop(garbage);
    }

    /// Returns statistics about the change history.
    pub fn history(&self) -> HistoryStats {
        self.shared.read().pairs.history_stats()
    }
}
