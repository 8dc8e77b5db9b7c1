//! Raises the revision of restored data, so that no revision is given out twice.
//!
//! A backup has no record of earlier restores, so a fixed bump would repeat their revisions, which clients use as fencing
//! tokens. A restored cluster therefore continues at a revision that follows from the clock, and that grows faster than
//! any cluster can write.

use super::State;
use crate::Store;

/// Number of revisions that a restore skips if the clock is too far behind to give a new revision. This covers 115 days at
/// 100,000 writes per second.
const REVISIONS_SKIPPED: u64 = 1_000_000_000_000;

/// Revisions added for each millisecond of age. It takes 285 years to reach [`EXACT_MAX`].
const REVISIONS_PER_MS: u64 = 1000;

/// The Unix time in milliseconds from which data without a time counts its age: the beginning of 2026. It must never
/// change, or a later release could repeat the revisions of an earlier one.
const ORIGIN_MS: u64 = 1_767_225_600_000;

/// Revisions up to this one are exact as JSON numbers.
const EXACT_MAX: u64 = (1 << 53) - 1;

/// Returns the revision at which a cluster continues at `now_ms`. Its data had reached `restored` at `written_ms`, and
/// `highest` is the highest revision that is known to be used.
fn aged(restored: u64, highest: u64, written_ms: u64, now_ms: u64) -> u64 {
    let since = |time_ms: u64| now_ms.saturating_sub(time_ms).saturating_mul(REVISIONS_PER_MS);
    let by_clock = REVISIONS_SKIPPED.saturating_add(since(ORIGIN_MS));
    // This is higher only for data that is ahead of the clock, as after a large `--bump-revision`.
    let by_age = restored.saturating_add(since(written_ms.max(ORIGIN_MS)));
    // A clock that is far behind gives no new revision.
    let revision = Some(by_clock.max(by_age)).filter(|revision| *revision > highest);
    let revision = revision.unwrap_or(highest.saturating_add(REVISIONS_SKIPPED));
    // A clock that is centuries ahead must leave room for writes.
    revision.min(highest.midpoint(EXACT_MAX)).max(highest)
}

impl State {
    pub(crate) fn bump_by_age(&mut self, now_ms: u64) {
        let pairs = &mut self.pairs;
        let restored = pairs.timeline.gaps.last().map_or(0, |gap| gap.after_revision);
        let written_ms = pairs.timeline.last_ms.max(pairs.majority_ms);
        pairs.awaits_bump = false;
        pairs.skip_further(aged(restored, pairs.revision(), written_ms, now_ms));
    }
}

impl Store {
    /// Raises the revision by the age of the data at the Unix time `now_ms`. Call this after [`Store::skip`].
    pub fn bump_by_age(&self, now_ms: u64) {
        self.shared.edit(|state| state.bump_by_age(now_ms));
    }

    /// Leaves [`Store::bump_by_age`] to the first leader's catch-up. Members that restore the same backup at different
    /// moments then have the same state.
    pub fn defer_bump(&self) {
        self.shared.edit(|state| state.pairs.awaits_bump = true);
    }

    /// Returns whether the next catch-up will raise the revision.
    pub fn awaits_bump(&self) -> bool {
        self.shared.read().pairs.awaits_bump
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;

    proptest! {
        /// Each backup is the time of its last write, its writes per millisecond, and whether its cluster was restored
        /// before those writes.
        #[test]
        fn a_later_restore_of_any_backup_continues_above_an_earlier_one(
            backups in [(0..YEAR_MS, 0..REVISIONS_PER_MS, any::<bool>()), (0..YEAR_MS, 0..REVISIONS_PER_MS, any::<bool>())],
            first_ms in YEAR_MS..50 * YEAR_MS,
            ran_ms in 1..YEAR_MS,
        ) {
            let restore = |(written_ms, rate, was_restored): (u64, u64, bool), now_ms: u64| {
                let began = if was_restored { aged(0, 1, 0, ORIGIN_MS + written_ms / 2) } else { 0 };
                let revision = began + written_ms / 2 * rate;
                aged(revision, revision + 1, ORIGIN_MS + written_ms, ORIGIN_MS + now_ms)
            };
            prop_assert!(restore(backups[1], first_ms + ran_ms) >= restore(backups[0], first_ms) + ran_ms * REVISIONS_PER_MS);
        }

        #[test]
        fn no_clock_lowers_the_revision_or_makes_it_inexact(revision in 0..EXACT_MAX, written_ms: u64, now_ms: u64) {
            prop_assert!((revision..EXACT_MAX).contains(&aged(revision, revision, written_ms, now_ms)));
        }
    }

    #[test]
    fn the_bump_grows_for_data_that_is_ahead_of_the_clock() {
        let (revision, now_ms) = (1 << 50, ORIGIN_MS + YEAR_MS);
        let at = |written_ms, now_ms| aged(revision, revision + 1, written_ms, now_ms);
        for written_ms in [0, now_ms - 5] {
            assert_eq!(at(written_ms, now_ms + 1) - at(written_ms, now_ms), REVISIONS_PER_MS);
        }
        assert_eq!(at(now_ms - 5, now_ms), revision + 5 * REVISIONS_PER_MS);
        assert!(at(now_ms, 0) > revision + REVISIONS_SKIPPED, "the clock shows 1970");
    }
}
