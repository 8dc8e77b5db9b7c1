//! Tracks restores and purges, so that the store can refuse reads that it must not answer.
//!
//! A restore from a backup makes the revision jump ahead, and the skipped revisions cannot be read. A purge erases a
//! key's old values, so those cannot be read either.

pub(crate) mod lost_purges;
pub(crate) mod purges;

use std::sync::Arc;

use mokv_proto::internal::{self, Gap};

use self::purges::Purges;

/// Maximum length of a list of gaps.
const GAPS_MAX: usize = 32;

/// The restores and purges that a store has been through. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    /// The leader's timestamp on the latest batch of commands, as Unix time in milliseconds.
    pub last_ms: u64,
    /// The ranges of revisions and times that were skipped by restores from a backup, oldest first.
    pub gaps: Vec<Gap>,
    /// The keys whose earlier values have been purged.
    pub purges: Arc<Purges>,
}

impl Timeline {
    /// Loads the timeline from a snapshot.
    ///
    /// A snapshot from an earlier release has no timeline, so its restores are unknown. To be safe, all revisions
    /// before `unknown_until` then count as skipped by a restore.
    pub(crate) fn load(stored: Option<internal::Timeline>, unknown_until: u64) -> Self {
        let Some(internal::Timeline { last_ms, gaps, purges, .. }) = stored else {
            let gap = (unknown_until > 0).then(|| Gap { until_revision: unknown_until, ..Gap::default() });
            return Self { gaps: Vec::from_iter(gap), ..Self::default() };
        };
        Self { last_ms, gaps, purges: Arc::new(Purges::load(purges.unwrap_or_default())) }
    }

    /// Records a log entry's timestamp, unless it is 0.
    /// The first timestamp after a restore becomes the end time of that restore's `Gap`.
    pub(crate) fn advance(&mut self, wall_ms: u64) {
        if wall_ms > 0 {
            self.last_ms = wall_ms;
            self.gaps.iter_mut().rev().take_while(|gap| gap.until_ms == 0).for_each(|gap| gap.until_ms = wall_ms);
        }
    }

    /// Returns `revision - 1`. If a restore skipped `revision - 1`, returns the last revision before the skipped range.
    pub(crate) fn before(&self, revision: u64) -> u64 {
        // Ignore the oldest gap if the list is full, because `add_gap` may have merged it with others. A merged gap
        // also spans revisions that did exist.
        let mut gaps = self.gaps.iter().skip(usize::from(self.gaps.len() == GAPS_MAX));
        let gap = gaps.find(|gap| gap.after_revision < revision && revision <= gap.until_revision);
        gap.map_or(revision.saturating_sub(1), |gap| gap.after_revision)
    }

    /// Records that a restore skipped the revisions between `after_revision` and `until_revision`.
    pub(crate) fn skip(&mut self, after_revision: u64, until_revision: u64) {
        add_gap(&mut self.gaps, Gap { after_revision, until_revision, after_ms: self.last_ms, ..Gap::default() });
    }
}

/// Appends `gap`. If the list is full, its two oldest gaps are merged.
pub fn add_gap(gaps: &mut Vec<Gap>, gap: Gap) {
    gaps.push(gap);
    if gaps.len() > GAPS_MAX {
        let oldest = gaps.remove(0);
        (gaps[0].after_revision, gaps[0].after_ms) = (oldest.after_revision, oldest.after_ms.min(gaps[0].after_ms));
    }
}
