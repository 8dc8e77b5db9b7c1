//! Raises the revision of restored data by its age, so that no revision is given out twice.
//!
//! A backup has no record of earlier restores, so a fixed bump would repeat their revisions, which clients use as fencing
//! tokens. The bump therefore also grows with the time, and faster than any cluster can write.

use super::state::State;
use super::{REVISIONS_SKIPPED, Store};

/// Revisions added for each millisecond of age. It takes 285 years to reach [`EXACT_MAX`].
const REVISIONS_PER_MS: u64 = 1000;

/// The Unix time in milliseconds from which data without a time counts its age: the beginning of 2026. It must never
/// change, or a later release could repeat the revisions of an earlier one.
const ORIGIN_MS: u64 = 1_767_225_600_000;

/// Revisions up to this one are exact as JSON numbers.
const EXACT_MAX: u64 = (1 << 53) - 1;

/// Returns `revision`, which includes the fixed bump, raised by the time from `written_ms` to `now_ms`.
fn aged(revision: u64, written_ms: u64, now_ms: u64) -> u64 {
    let since = |time_ms: u64| now_ms.saturating_sub(time_ms).saturating_mul(REVISIONS_PER_MS);
    let by_age = revision.saturating_add(since(written_ms.max(ORIGIN_MS)));
    // A newer backup has a lower age. Its restore must still continue above an earlier restore of an older backup.
    let by_clock = REVISIONS_SKIPPED.saturating_add(since(ORIGIN_MS));
    // A clock that is centuries ahead must leave room for writes.
    by_age.max(by_clock).min(revision.midpoint(EXACT_MAX)).max(revision)
}

impl State {
    pub(super) fn bump_by_age(&mut self, now_ms: u64) {
        self.pairs.awaits_bump = false;
        self.pairs.skip_further(aged(self.pairs.revision(), self.pairs.timeline.last_ms, now_ms));
    }
}

impl Store {
    /// Raises the revision by the age of the data at the Unix time `now_ms`. Call this after [`Store::skip`].
    pub(crate) fn bump_by_age(&self, now_ms: u64) {
        self.shared.edit(|state| state.bump_by_age(now_ms));
    }

    /// Leaves [`Store::bump_by_age`] to the first leader's catch-up. Members that restore the same backup at different
    /// moments then have the same state.
    pub(crate) fn defer_bump(&self) {
        self.shared.edit(|state| state.pairs.awaits_bump = true);
    }

    /// Returns whether the next catch-up will raise the revision.
    pub(crate) fn awaits_bump(&self) -> bool {
        self.shared.read().pairs.awaits_bump
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;

    proptest! {
        /// Each backup is the time of its last write, and its revision in writes per millisecond until then.
        #[test]
        fn a_later_restore_of_any_backup_continues_above_an_earlier_one(
            backups in [(0..YEAR_MS, 0..=REVISIONS_PER_MS), (0..YEAR_MS, 0..=REVISIONS_PER_MS)],
            first_ms in YEAR_MS..50 * YEAR_MS,
            ran_ms in 1..YEAR_MS,
        ) {
            let restore = |(written_ms, rate): (u64, u64), now_ms: u64| {
                aged(written_ms * rate + REVISIONS_SKIPPED, ORIGIN_MS + written_ms, ORIGIN_MS + now_ms)
            };
            prop_assert!(restore(backups[1], first_ms + ran_ms) >= restore(backups[0], first_ms) + ran_ms * REVISIONS_PER_MS);
        }

        #[test]
        fn no_clock_lowers_the_revision_or_makes_it_inexact(revision in 0..EXACT_MAX, written_ms: u64, now_ms: u64) {
            prop_assert!((revision..EXACT_MAX).contains(&aged(revision, written_ms, now_ms)));
        }
    }

    #[test]
    fn the_bump_grows_for_a_cluster_that_was_restored_before_and_for_data_without_a_time() {
        let (revision, now_ms) = (1 << 50, ORIGIN_MS + YEAR_MS);
        for written_ms in [0, now_ms - 5] {
            assert_eq!(aged(revision, written_ms, now_ms + 1) - aged(revision, written_ms, now_ms), REVISIONS_PER_MS);
        }
        assert_eq!(aged(revision, now_ms - 5, now_ms), revision + 5 * REVISIONS_PER_MS);
    }
}
