//! An index of a backup's objects. It uses only the object names to determine what can be restored and what has
//! expired.

use std::collections::{BTreeMap, BTreeSet};

use mokv_base::environment::mutants::mutant;
use mokv_node::backup_link::Moment;

use crate::format::clock::DAY_MS;
use crate::format::names::{BaseName, LogName, Note, PartName, ProofName};

/// Number of most recent snapshots that are always kept, regardless of their age.
const KEPT: usize = 2;

/// The latest point that can be restored from a snapshot and the log entries that follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct End {
    /// Index of the last log entry.
    pub index: u64,
    /// Store revision after the last log entry.
    pub revision: u64,
    /// Timestamp of the last write, in Unix milliseconds. The leader assigns it when proposing the write.
    pub time_ms: u64,
}

/// A continuous time range in which any point can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// Unix time in milliseconds of the snapshot that starts the range.
    pub from_ms: u64,
    /// The latest restorable point in the range.
    pub until: End,
}

/// An index of the objects in one cluster's backup.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// Log objects, sorted by the index of their first entry.
    logs: Vec<LogName>,
    /// Complete snapshots, oldest first, each with its number of parts.
    bases: BTreeMap<BaseName, u32>,
    /// Parts of snapshots whose upload did not complete.
    unfinished: Vec<PartName>,
    /// Records of successful test restores, oldest first.
    proofs: BTreeSet<ProofName>,
}

/// The age of the newest snapshot, and whether its timestamp can be trusted. Used to decide which objects have expired.
/// The default is an age of zero.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Elapsed {
    /// Time since the newest snapshot was taken, in milliseconds.
    pub(crate) since_newest_ms: u64,
    /// Whether the timestamp in the newest snapshot's name can be trusted. True if it is within a day of the
    /// modification time that the backup storage reports.
    pub(crate) is_newest_confirmed: bool,
}

/// Backup objects that are no longer needed and can be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Expired {
    /// Expired snapshot parts, in the order in which they must be deleted.
    pub parts: Vec<PartName>,
    /// Log objects that precede the oldest retained snapshot.
    pub logs: Vec<LogName>,
    /// Records of test restores that precede the oldest retained snapshot.
    pub proofs: Vec<ProofName>,
}

impl Catalog {
    /// Builds a catalog from the object names in the `log`, `base` and `proof` folders. Unrecognized names are ignored.
    pub fn new(logs: &[String], parts: &[String], proofs: &[String]) -> Self {
        let mut logs: Vec<LogName> = logs.iter().filter_map(|name| LogName::parse(name)).collect();
        logs.sort_by_key(|log| (log.first, log.last));
        let mut by_base = BTreeMap::<BaseName, BTreeSet<PartName>>::new();
        for part in parts.iter().filter_map(|name| PartName::parse(name)) {
            by_base.entry(part.base).or_default().insert(part);
        }
        let (mut bases, mut unfinished) = (BTreeMap::new(), Vec::new());
        for (base, parts) in by_base {
            let is_whole = parts.last().is_some_and(|last| last.is_last && last.number as usize + 1 == parts.len());
            if is_whole {
                bases.insert(base, u32::try_from(parts.len()).unwrap_or(u32::MAX));
            } else {
                unfinished.extend(parts);
            }
        }
        let proofs = proofs.iter().filter_map(|name| ProofName::parse(name)).collect();
        Self { logs, bases, unfinished, proofs }
    }

    /// Replaces the catalog's log objects.
    pub(crate) fn with_logs(self, logs: impl IntoIterator<Item = LogName>) -> Self {
        let mut logs: Vec<LogName> = logs.into_iter().collect();
        logs.sort_by_key(|log| (log.first, log.last));
        Self { logs, ..self }
    }

    /// Removes from the catalog every object that a `Note` in `notes` marks as damaged.
    pub(crate) fn without_damaged(mut self, notes: &[Note]) -> Self {
        for note in notes {
            match note {
                Note::DamagedLog(damaged) => self.logs.retain(|log| log != damaged),
                Note::DamagedPart(part) => drop(self.bases.remove(&part.base)),
                _ => {}
            }
        }
        self
    }

    /// Keeps only the snapshots for which `is_kept` returns `true`.
    pub(crate) fn retain_bases(&mut self, is_kept: impl Fn(&BaseName) -> bool) {
        self.bases.retain(|base, _| is_kept(base));
    }

    /// Returns the complete snapshots, oldest first.
    pub(crate) fn bases(&self) -> Vec<BaseName> {
        self.bases.keys().copied().collect()
    }

    /// Returns the parts of all incomplete snapshots.
    pub(crate) fn unfinished(&self) -> &[PartName] {
        &self.unfinished
    }

    /// Returns the records of successful test restores.
    pub(crate) fn proofs(&self) -> impl Iterator<Item = ProofName> {
        self.proofs.iter().copied()
    }

    /// Returns the newest complete snapshot.
    pub fn newest_base(&self) -> Option<BaseName> {
        self.bases.last_key_value().map(|(base, _)| *base)
    }

    /// Returns the names of the parts of the snapshot `base`, in order.
    pub fn parts(&self, base: BaseName) -> Vec<PartName> {
        let count = self.bases.get(&base).copied().unwrap_or(0);
        (0..count).map(|number| PartName { base, number, is_last: number + 1 == count }).collect()
    }

    /// Returns the record of the most recent successful test restore. Records are compared by log index, because clocks
    /// can jump.
    pub fn proof(&self) -> Option<ProofName> {
        self.proofs().max_by_key(|proof| proof.index)
    }

    /// Returns the log objects to replay after entry `index`, in order, stopping at the first gap. Consecutive objects
    /// may overlap.
    pub fn after(&self, index: u64) -> Vec<LogName> {
        let (mut chain, mut end, mut next) = (Vec::new(), index, None::<LogName>);
        let mut logs = self.logs.iter().peekable();
        loop {
            while let Some(log) = logs.next_if(|log| log.first <= end + 1 || mutant!(BackupIgnoresGap)) {
                if next.is_none_or(|next| log.last > next.last) {
                    next = Some(*log);
                }
            }
            match next.filter(|next| next.last > end) {
                Some(log) => {
                    end = log.last;
                    chain.push(log);
                }
                None => return chain,
            }
        }
    }

    /// Returns the log objects after entry `index`, in order. Unlike [`Catalog::after`], does not stop at a gap.
    pub(crate) fn across_gaps(&self, index: u64) -> Vec<LogName> {
        let mut path = self.after(index);
        loop {
            let end = path.last().map_or(index, |log| log.last);
            let Some(next) = self.logs.iter().find(|log| log.last > end) else { return path };
            path.extend(self.after(next.first - 1));
        }
    }

    /// Returns whether log entries are missing between entry `index` and a later object of the backup.
    pub(crate) fn has_gap_after(&self, index: u64) -> bool {
        let has_later =
            self.logs.iter().any(|log| log.last > index) || self.newest_base().is_some_and(|base| base.index > index);
        has_later && self.after(index).is_empty()
    }

    /// Returns the latest point that can be reached by replaying the log from the snapshot `base`.
    pub fn end_of(&self, base: BaseName) -> End {
        let mut end = End { index: base.index, revision: base.revision, time_ms: base.time_ms };
        for log in self.after(base.index) {
            end.index = log.last;
            end.revision = end.revision.max(log.revision);
            end.time_ms = base.time_ms.max(log.time_ms);
        }
        end
    }

    /// Returns the time ranges that can be restored, oldest first. The log entries between two ranges are missing from
    /// the backup.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans = Vec::<Span>::new();
        for base in self.bases.keys() {
            match spans.last_mut() {
                // Skip this snapshot, because it falls within the previous restorable time range.
                Some(span) if base.index <= span.until.index => {}
                _ => spans.push(Span { from_ms: base.time_ms, until: self.end_of(*base) }),
            }
        }
        spans
    }

    /// Returns the snapshots taken at or before `moment`, newest first. Older snapshots serve as fallbacks if a newer
    /// one is corrupt.
    pub fn bases_for(&self, moment: Moment) -> Vec<BaseName> {
        let is_before = |base: &&BaseName| match moment {
            Moment::Newest => true,
            Moment::Time(time_ms) => base.time_ms <= time_ms,
            Moment::Revision(revision) => base.revision <= revision,
        };
        self.bases.keys().filter(is_before).rev().copied().collect()
    }

    /// Returns the backup objects that are not needed to restore any point in the last `keep_ms` milliseconds.
    ///
    /// A snapshot expires once the next snapshot is older than `keep_ms` plus one day. Ages are counted back from the
    /// newest snapshot. The two newest snapshots and the snapshot used by the last test restore are always kept.
    pub fn expired(&self, keep_ms: u64) -> Expired {
        self.expired_after(keep_ms, Elapsed::default())
    }

    /// Returns the age of each snapshot in milliseconds, oldest first.
    ///
    /// A running cluster takes a snapshot every day, so a longer interval means downtime or a wrong clock. Such an
    /// interval counts as only one day, to limit the effect of a clock jump. It counts in full if the backup storage
    /// confirms the newest snapshot's timestamp.
    pub(crate) fn ages(&self, elapsed: Elapsed) -> Vec<u64> {
        let times: Vec<i128> = self.bases.keys().map(|base| base.time_ms.into()).collect();
        let Some(&newest) = times.last() else { return Vec::new() };
        let day = i128::from(DAY_MS);
        let steps: Vec<i128> = times.windows(2).map(|pair| (pair[1] - pair[0]).clamp(-day, day)).chain([0]).collect();
        let (mut counted, mut latest) = (steps.iter().sum::<i128>(), None);
        let age = |(time, step): (&i128, &i128)| {
            // A snapshot must not look older than the ones before it, even if the clock was set back. So use the
            // highest timestamp so far, ignoring any that is later than the newest snapshot's.
            latest = latest.max(Some(*time).filter(|time| *time <= newest));
            let by_clock = latest.filter(|_| elapsed.is_newest_confirmed).map_or(0, |latest| newest - latest);
            let age = u64::try_from(counted.max(by_clock)).unwrap_or(0);
            counted -= step;
            age.saturating_add(elapsed.since_newest_ms)
        };
        times.iter().zip(&steps).map(age).collect()
    }

    /// Returns the backup objects that are not needed to restore the last `keep_ms` milliseconds. Unlike
    /// [`Catalog::expired`], also counts the time that has passed since the newest snapshot.
    pub(crate) fn expired_after(&self, keep_ms: u64, elapsed: Elapsed) -> Expired {
        let (bases, ages) = (self.bases(), self.ages(elapsed));
        let Some(newest) = bases.last() else { return Expired::default() };
        let proven = self.proof().and_then(|proof| bases.iter().rfind(|base| base.index <= proof.index));
        let candidates = bases.len().saturating_sub(KEPT);
        let is_expired = |(number, base): &(usize, &BaseName)| {
            let is_needed = ages[number + 1] <= keep_ms.saturating_add(DAY_MS);
            Some(*base) != proven && (!is_needed || mutant!(BackupForgetsEarly))
        };
        let gone = bases[..candidates].iter().enumerate().take_while(is_expired).count();
        // Delete each snapshot's last part first. This marks the snapshot as incomplete, so a restore never picks a
        // partially deleted one.
        let mut parts: Vec<PartName> =
            bases[..gone].iter().flat_map(|base| self.parts(*base).into_iter().rev()).collect();
        parts.extend(self.unfinished.iter().filter(|part| part.base.time_ms.saturating_add(DAY_MS) < newest.time_ms));
        let oldest = bases[gone].index;
        Expired {
            parts,
            logs: self.logs.iter().filter(|log| log.last <= oldest).copied().collect(),
            proofs: self.proofs.iter().filter(|proof| proof.index < oldest).copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn log(first: u64, last: u64) -> LogName {
        LogName { last, first, revision: last, time_ms: last, random: 0 }
    }

    fn base(index: u64) -> BaseName {
        BaseName { index, revision: index, time_ms: index, random: 0 }
    }

    fn catalog(bases: &[BaseName], logs: &[LogName], proofs: &[ProofName]) -> Catalog {
        let parts = bases.iter().map(|base| PartName { base: *base, number: 0, is_last: true }.to_string());
        let logs: Vec<String> = logs.iter().map(LogName::to_string).collect();
        let proofs: Vec<String> = proofs.iter().map(ProofName::to_string).collect();
        Catalog::new(&logs, &parts.collect::<Vec<_>>(), &proofs)
    }

    #[test]
    fn overlapping_log_objects_form_one_span() {
        let logs = [log(1, 5), log(3, 9), log(4, 6), log(10, 12), log(14, 20)];
        let catalog = catalog(&[base(2), base(16)], &logs, &[]);
        assert_eq!(catalog.after(2), [log(3, 9), log(10, 12)]);
        assert_eq!(catalog.after(12), [], "entry 13 is missing");
        assert_eq!([9, 12, 20].map(|index| catalog.has_gap_after(index)), [false, true, false]);
        let until = |index| End { index, revision: index, time_ms: index };
        let spans = [Span { from_ms: 2, until: until(12) }, Span { from_ms: 16, until: until(20) }];
        assert_eq!(catalog.spans(), spans);
        assert_eq!(catalog.bases_for(Moment::Time(15)), [base(2)]);
        assert_eq!(catalog.bases_for(Moment::Revision(16)), [base(16), base(2)]);
    }

    #[test]
    fn ignores_incomplete_snapshots() {
        let part = |number, is_last| PartName { base: base(7), number, is_last }.to_string();
        for parts in [vec![part(0, false)], vec![part(1, true)], vec![part(0, false), part(2, true)]] {
            assert_eq!(Catalog::new(&[], &parts, &[]).newest_base(), None, "{parts:?}");
        }
        assert_eq!(Catalog::new(&[], &[part(0, false), part(1, true)], &[]).newest_base(), Some(base(7)));
    }

    #[test]
    fn expiry_respects_retention_period() {
        let days: Vec<BaseName> = (0..40).map(|day| BaseName { time_ms: day * DAY_MS, ..base(day * 10) }).collect();
        let logs: Vec<LogName> = (1..400).map(|index| log(index, index)).collect();
        let gone = |catalog: &Catalog| {
            catalog.expired(30 * DAY_MS).parts.iter().map(|part| part.base.index).collect::<Vec<_>>()
        };
        let whole = catalog(&days, &logs, &[]);
        assert_eq!(gone(&catalog(&days[..32], &logs, &[])), [0; 0], "day 1 is 30 days old, and is needed");
        assert_eq!(gone(&whole), [0, 10, 20, 30, 40, 50, 60]);
        assert_eq!(whole.expired(30 * DAY_MS).logs.last(), Some(&log(70, 70)));
        assert_eq!(gone(&catalog(&days, &logs, &[ProofName { time_ms: 0, index: 15 }])), [0], "day 1 is proven");
        let waited = Elapsed { since_newest_ms: 99 * DAY_MS, ..Elapsed::default() };
        assert_eq!(whole.expired_after(30 * DAY_MS, waited).parts.len(), 38, "the newest two stay");
    }

    #[test]
    fn a_jump_of_the_clock_ages_no_snapshot_by_more_than_a_day() {
        let ages = |days: &[u64], is_newest_confirmed| {
            let bases: Vec<_> =
                (0..).zip(days).map(|(index, day)| BaseName { time_ms: day * DAY_MS, ..base(index) }).collect();
            let ages = catalog(&bases, &[], &[]).ages(Elapsed { since_newest_ms: 0, is_newest_confirmed });
            ages.iter().map(|age| age / DAY_MS).collect::<Vec<_>>()
        };
        assert_eq!(ages(&[100, 101, 9000], false), [2, 1, 0], "ahead");
        assert_eq!(ages(&[100, 9000, 100, 9000, 100, 101], false), [1, 0, 1, 0, 1, 0], "two leaders disagree");
        assert_eq!(ages(&[100, 9000, 101, 102], true), [2, 2, 1, 0], "ahead and back");
        assert_eq!(ages(&[100, 0, 101, 102], true), [2, 2, 1, 0], "behind and back");
        assert_eq!(ages(&[100, 101, 150], true), [50, 49, 0], "the cluster was off");
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "day 1 is 30 days old")]
    fn planted_backup_forgets_early() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::BackupForgetsEarly));
        expiry_respects_retention_period();
    }

    proptest! {
        /// For any set of objects, each replay chain is gapless and as long as possible. Deleting expired objects does
        /// not shorten the chain of any remaining snapshot.
        #[test]
        fn replay_chains_are_gapless_and_survive_expiry(
            logs in proptest::collection::vec((1..60_u64, 0..9_u64), 0..30),
            bases in proptest::collection::btree_set(0..60_u64, 0..8),
            keep in 0..60_u64,
        ) {
            let logs: Vec<LogName> = logs.into_iter().map(|(first, more)| log(first, first + more)).collect();
            let bases: Vec<BaseName> = bases.into_iter().map(|day| BaseName { time_ms: day * DAY_MS, ..base(day) }).collect();
            let whole = catalog(&bases, &logs, &[]);
            for base in &bases {
                let mut end = base.index;
                for log in whole.after(base.index) {
                    prop_assert!(log.first <= end + 1 && log.last > end, "no entry is missing, and each object is needed");
                    end = log.last;
                }
                prop_assert!(logs.iter().all(|log| log.first > end + 1 || log.last <= end), "it goes as far as it can");
            }
            let Expired { parts, logs: gone, .. } = whole.expired(keep * DAY_MS);
            let left: Vec<BaseName> = bases.iter().copied().filter(|base| parts.iter().all(|part| part.base != *base)).collect();
            let rest: Vec<LogName> = logs.iter().copied().filter(|log| !gone.contains(log)).collect();
            let after = catalog(&left, &rest, &[]);
            prop_assert!(left.len() >= bases.len().min(KEPT));
            for base in &left {
                prop_assert_eq!(after.end_of(*base), whole.end_of(*base));
            }
        }
    }
}
