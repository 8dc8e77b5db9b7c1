//! Tracks which deletions are missing from the kept versions (see `--keep-versions`). Before a missing deletion, a key
//! may have existed that the kept versions do not show.

use mokv_proto::internal;

use crate::history::deletions::Deletions;
use crate::scan::KeyRange;

/// Records the key ranges and revisions for which the kept versions are incomplete.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    /// Deletions whose versions were dropped.
    pub(super) lost_keys: Deletions,
    /// Key ranges with deletions that were never recorded as versions. They are stored apart from `lost_keys`, because
    /// in a shared index, the deletion of one key would raise the revision of the whole range around it.
    pub(super) lost_ranges: Deletions,
    /// The revision and the Unix time at which `--keep-versions` was last enabled for a prefix.
    pub(crate) rule_added: (u64, u64),
}

impl Coverage {
    /// Loads the coverage from a snapshot or a backup. `all` holds all deletions of the store. If the data is from an
    /// earlier release, it has no coverage, so all of these deletions count as missing from the kept versions.
    pub(crate) fn load(stored: Option<&internal::Timeline>, all: &Deletions) -> Self {
        let Some(stored) = stored else { return Self { lost_ranges: all.clone(), ..Self::default() } };
        let [lost_keys, lost_ranges] =
            [&stored.lost_keys, &stored.lost_ranges].map(|lost| Deletions::load(lost.as_ref(), 0));
        Self { lost_keys, lost_ranges, rule_added: (stored.rule_revision, stored.rule_ms) }
    }

    /// Exports the coverage as a `Timeline` message. The message's other fields keep their defaults.
    pub(crate) fn export(&self) -> internal::Timeline {
        let (lost_keys, lost_ranges) = (Some(self.lost_keys.export()), Some(self.lost_ranges.export()));
        let (rule_revision, rule_ms) = self.rule_added;
        internal::Timeline { lost_keys, lost_ranges, rule_revision, rule_ms, ..Default::default() }
    }

    /// Returns the last revision that may have deleted a key in `range` without leaving a kept version.
    pub(crate) fn last_lost(&self, range: &KeyRange) -> u64 {
        self.lost_keys.last_in(range).max(self.lost_ranges.last_in(range))
    }

    /// Records that versions are kept for the keys in `range` from now on. Deletions in `range` up to the revision
    /// `last_deletion` have no kept version. `now` is the current revision and Unix time.
    pub(crate) fn begin(&mut self, range: &KeyRange, last_deletion: u64, now: (u64, u64)) {
        self.lost_ranges.note_range(range, last_deletion);
        self.rule_added = now;
    }
}
