//! Reconstructs keys at an earlier revision from the live pairs and the kept versions.
//!
//! Ranges are read in chunks, and a read fails if any chunk cannot be reconstructed exactly. Old revisions never
//! change, so the chunks are consistent with each other without a pinned view of the store.

use std::ops::RangeInclusive;

use bytes::Bytes;
use itertools::Itertools;
use mokv_proto::internal::Gap;

use crate::pairs::Pairs;
use crate::pairs::tracked::Tracked;
use crate::record::{Record, Stored};
use crate::scan::{ChunkLimit, KeyRange};
use crate::versions::Version;
use crate::{ClusterTime, Store};

/// The state of a key at an earlier revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PastState {
    /// The key had this record.
    Present(Record),
    /// The key did not exist.
    Absent,
    /// The key's value has been purged.
    Purged,
}

/// One chunk of a read at an earlier revision: the state of each key, and the range that remains to be read.
pub type PastChunk = (Vec<(Bytes, PastState)>, Option<KeyRange>);

/// Finds the revision that was current at a given time, from the timestamps of kept versions.
#[derive(Debug)]
pub struct TimeSearch {
    time_ms: u64,
    /// The revision and timestamp of the latest known change at or before `time_ms`.
    pub before: Option<(u64, u64)>,
    /// Upper bound for the revision that was current at `time_ms`.
    last_revision: u64,
}

/// A key with its live record and its versions, newest first.
struct Trace<'a> {
    key: Bytes,
    live: Option<&'a Stored>,
    versions: Vec<Version>,
}

impl TimeSearch {
    /// Starts a search for the revision that was current at `time_ms`.
    pub fn new(store: &Store, time_ms: u64) -> Self {
        let pairs = &store.shared.read().pairs;
        let before = Some(pairs.versions.coverage.rule_added).filter(|(_, added_ms)| (1..=time_ms).contains(added_ms));
        Self { time_ms, before, last_revision: pairs.revision() }
    }

    /// Narrows the search with the versions in the next chunk of `range`. Returns the remaining range.
    pub fn step(&mut self, store: &Store, range: &KeyRange) -> Option<KeyRange> {
        let pairs = &store.shared.read().pairs;
        let (traces, rest) = pairs.traces(range, ChunkLimit::default());
        for version in traces.iter().flat_map(|trace| &trace.versions).filter(|version| version.time_ms > 0) {
            match version.time_ms <= self.time_ms {
                true => self.before = self.before.max(Some((version.revision, version.time_ms))),
                false => self.last_revision = self.last_revision.min(version.revision - 1),
            }
        }
        rest
    }

    /// Returns the range of revisions that may have been current at `time_ms`.
    ///
    /// Returns `None` if no version is old enough, or if a clock was set back. Also returns `None` if `time_ms` falls
    /// in a period that a restore or a rollback discarded.
    pub fn revisions(&self, store: &Store) -> Option<RangeInclusive<u64>> {
        let (first, _) = self.before?;
        (!store.has_gap_at(self.time_ms, first) && first <= self.last_revision).then_some(first..=self.last_revision)
    }
}

impl Store {
    /// Returns whether `time_ms` falls in a period whose writes a restore or a rollback discarded. Considers only the
    /// periods that end at or after `revision`.
    pub fn has_gap_at(&self, time_ms: u64, revision: u64) -> bool {
        let has_time = |gap: &Gap| {
            revision <= gap.until_revision && time_ms > gap.after_ms && (gap.until_ms == 0 || time_ms < gap.until_ms)
        };
        let is_in_fork = self.access().rules().backup().is_some_and(|record| record.forks.iter().any(has_time));
        is_in_fork || self.timeline().gaps.iter().any(has_time)
    }

    /// Starts recording when `key` last existed and when its value last changed. [`Store::before_deletion`] and
    /// [`Store::tracked_value_since`] return these two revisions.
    pub fn track(&self, key: Bytes) {
        let last_revision = self.before_deletion(&KeyRange::key(key.clone()), self.revision());
        let (mut tracked, pairs) = (Tracked::new(key, last_revision), &mut self.shared.write().pairs);
        tracked.note(pairs.get(&tracked.key), pairs.revision());
        pairs.tracked = Some(tracked);
    }

    /// Returns the earliest revision from which the value of the key passed to `track` is known to be unchanged.
    /// Returns 0 if the key does not exist.
    pub fn tracked_value_since(&self) -> u64 {
        self.shared.read().pairs.tracked.as_ref().and_then(Tracked::value_since).unwrap_or(0)
    }

    /// Returns the revision just before the last deletion in the range `keys`, or 0 if no deletion is known. Deletions
    /// are tracked only approximately, so the result may be too high.
    ///
    /// The search goes back from `revision`, at which the range must be empty.
    pub fn before_deletion(&self, keys: &KeyRange, revision: u64) -> u64 {
        let pairs = &self.shared.read().pairs;
        if let Some(tracked) = pairs.tracked.as_ref().filter(|tracked| *keys == KeyRange::key(tracked.key.clone())) {
            return tracked.last_revision;
        }
        let is_forgotten = revision <= pairs.history_stats().oldest;
        let deletions = if is_forgotten { pairs.forgotten_deletions() } else { pairs.deletions() };
        pairs.timeline.before(deletions.last_in(keys).min(revision))
    }

    /// Looks up the record that `key` had at `revision` in its kept versions. Returns `Some(None)` if the key did not
    /// exist, and `None` if the record is unknown or was purged.
    pub fn kept_record(&self, key: &[u8], revision: u64) -> Option<Option<Record>> {
        let range = Some(KeyRange::key(key.to_vec())).filter(|range| self.keeps_versions_in(range))?;
        let (mut states, _) = self.kept_chunk(&range, &(revision..=revision), ChunkLimit::default())?;
        match states.pop()?.1 {
            PastState::Present(record) => Some(Some(record)),
            PastState::Absent => Some(None),
            PastState::Purged => None,
        }
    }

    /// Looks up the record that `key` had at `revision`, like [`Store::kept_record`]. Also returns `None` if the value
    /// is known, but its revision, version number or lease is uncertain.
    ///
    /// That happens if the same value is written several times in a row, because only the first and the last write are
    /// kept.
    pub fn exact_record(&self, key: &[u8], revision: u64) -> Option<Option<Record>> {
        let Some(record) = self.kept_record(key, revision)? else { return Some(None) };
        let pairs = &self.shared.read().pairs;
        let is_live = pairs.get(key).is_some_and(|live| live.mod_revision() == record.mod_revision);
        let versions = pairs.versions.of_key(key);
        let next = versions.iter().tuple_windows().find(|(_, then)| then.revision == record.mod_revision);
        let has_no_gap = next.is_some_and(|(next, then)| !next.has_dropped_write_after(then));
        (record.mod_revision == revision || is_live || has_no_gap).then_some(Some(record))
    }

    /// Reads the next chunk of `range`, as it was throughout `revisions`. Returns `None` if any key's state is unknown,
    /// or if a key changed within `revisions`.
    pub fn kept_chunk(
        &self,
        range: &KeyRange,
        revisions: &RangeInclusive<u64>,
        limit: ChunkLimit,
    ) -> Option<PastChunk> {
        let (state, revision) = (self.shared.read(), *revisions.start());
        let pairs = &state.pairs;
        let (traces, rest) = pairs.traces(range, limit);
        let has_revision = |gap: &Gap| gap.after_revision < revision && revision < gap.until_revision;
        // A restore leaves a gap in the revision numbers. Refuse a revision inside such a gap, unless a kept version
        // has exactly that revision.
        let is_own = traces.iter().flat_map(|trace| &trace.versions).any(|version| version.revision == revision);
        if revision > pairs.revision() || (pairs.timeline.gaps.iter().any(has_revision) && !is_own) {
            return None;
        }
        let past_state = |trace: Trace<'_>| {
            let purge = || pairs.timeline.purges.of_key(&trace.key).filter(|purge| purge.revision > revision);
            let known = trace.state(revisions, state.cluster_time).or_else(|| purge().map(|_| PastState::Purged))?;
            Some((trace.key, known))
        };
        let is_settled = range.only_key().is_some() && traces.iter().any(|trace| trace.begins_by(revision));
        // Refuse if a key may have existed at `revision` and was then deleted without leaving a version.
        if !is_settled && pairs.last_lost_deletion(range) > revision {
            return None;
        }
        Some((traces.into_iter().map(past_state).collect::<Option<_>>()?, rest))
    }
}

impl Trace<'_> {
    /// Returns whether the oldest known change of the key is at or before `revision`.
    fn begins_by(&self, revision: u64) -> bool {
        let oldest = self.versions.last().map(|oldest| oldest.revision).or(self.live.map(Stored::mod_revision));
        oldest.is_some_and(|oldest| oldest <= revision)
    }

    /// Returns the key's state during `revisions`, or `None` if the state is unknown or changed during them.
    fn state(&self, revisions: &RangeInclusive<u64>, now: ClusterTime) -> Option<PastState> {
        let (first, last) = revisions.clone().into_inner();
        if let Some(live) = self.live.filter(|live| live.mod_revision() <= first) {
            return Some(PastState::Present(live.clone().into()));
        }
        let (later, earlier) =
            self.versions.split_at(self.versions.partition_point(|version| version.revision > first));
        match (earlier.first(), later.last()) {
            (Some(then), Some(next)) if next.revision <= last || (next.hides_expiry_change && then.revision < last) => {
                None
            }
            (Some(then), _) => Some(then.record(now).map_or(PastState::Absent, PastState::Present)),
            (None, oldest) => {
                let created = oldest
                    .map(|oldest| oldest.create_revision)
                    .or(self.live.map(|live| live.meta().create_revision))?;
                (created > last).then_some(PastState::Absent)
            }
        }
    }
}

impl Pairs {
    /// Returns the next chunk of keys in `range` that are live or have kept versions, and the remaining range.
    fn traces(&self, range: &KeyRange, limit: ChunkLimit) -> (Vec<Trace<'_>>, Option<KeyRange>) {
        let (mut traces, mut rest, mut entries, mut bytes) = (Vec::new(), range.clone(), 0, 0);
        while !rest.is_empty() {
            if entries >= limit.entries_max {
                return (traces, Some(rest));
            }
            let live_key = self.range(&rest).next().map(|record| Bytes::copy_from_slice(record.key()));
            let Some(key) = live_key.into_iter().chain(self.versions.first_key(&rest)).min() else { break };
            let (live, versions) = (self.get(&key), self.versions.of_key(&key));
            let sizes = versions.iter().map(|version| version.value.len()).chain(live.map(|live| live.value().len()));
            let more = key.len() + sizes.max().unwrap_or(0);
            if !limit.has_room(bytes, more) {
                return (traces, Some(rest));
            }
            (entries, bytes) = (entries + 1 + versions.len(), bytes + more);
            rest = rest.starting_at([&key[..], &[0]].concat());
            traces.push(Trace { key, live, versions });
        }
        (traces, None)
    }

    /// Returns the last revision that may have deleted a key in `range` without leaving a trace in the key's version
    /// history.
    fn last_lost_deletion(&self, range: &KeyRange) -> u64 {
        let not_kept =
            self.prefixes.not_kept().into_iter().map(|keys| keys.within(range)).filter(|keys| !keys.is_empty());
        let lost = self.versions.coverage.last_lost(range).min(self.deletions().last_in(range));
        not_kept.map(|keys| self.deletions().last_in(&keys)).fold(lost, u64::max)
    }
}
