//! Checks whether a restore or a rollback has undone a purge.

use bytes::Bytes;
use mokv_proto::internal::Purge;

use super::Store;
use super::purges::{covers_until_ms, spares};

impl Store {
    /// Returns whether `purge` has to be repeated.
    pub(crate) fn lacks(&self, purge: &Purge) -> bool {
        self.purges()
            .of_key(&purge.key)
            .is_none_or(|known| known.time_ms != purge.time_ms && covers_until_ms(known) < purge.time_ms)
    }

    /// Returns the current value of `lost.key`, if that value may have been purged before. `lost` is a purge that a
    /// restore or a rollback has undone.
    pub(crate) fn suspect_value(&self, lost: &Purge) -> Option<Bytes> {
        self.get(&lost.key).record.map(|record| record.value).filter(|value| lost.revived || !spares(lost, value))
    }

    /// Returns the last revision known to be older than `purge`, or 0. If a rollback undid the purge, the result is the
    /// revision to which the store was rolled back.
    pub(crate) fn revision_before(&self, purge: &Purge) -> u64 {
        let epochs = self.epochs().into_iter().map(|epoch| (epoch.after_ms, epoch.after_revision));
        let restores = self.timeline().gaps.into_iter().map(|gap| (gap.after_ms, gap.until_revision));
        let earlier = epochs.chain(restores).filter(|(time_ms, _)| *time_ms < purge.time_ms);
        earlier.map(|(_, revision)| revision).max().unwrap_or(0)
    }
}
