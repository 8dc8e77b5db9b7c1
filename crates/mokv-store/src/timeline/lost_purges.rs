//! Checks whether a restore or a rollback has undone a purge.

use bytes::Bytes;
use mokv_proto::internal::Purge;

use super::purges::{covers_until_ms, spares};
use crate::Store;

impl Store {
    /// Returns whether `purge` has to be repeated.
    pub fn lacks(&self, purge: &Purge) -> bool {
        self.purges()
            .of_key(&purge.key)
            .is_none_or(|known| known.time_ms != purge.time_ms && covers_until_ms(known) < purge.time_ms)
    }

    /// Returns the current value of `lost.key` if it may be one of the values that the purge `lost` erased. Such a
    /// value can come back when a restore or a rollback undoes the purge.
    pub fn suspect_value(&self, lost: &Purge) -> Option<Bytes> {
        self.get(&lost.key).record.map(|record| record.value).filter(|value| lost.revived || !spares(lost, value))
    }

    /// Returns the latest revision that the store is known to have reached before the time of `purge`, or 0 if none is
    /// known. If a rollback undid the purge, this is the revision that the store was rolled back to.
    pub fn revision_before(&self, purge: &Purge) -> u64 {
        let epochs = self.epochs().into_iter().map(|epoch| (epoch.after_ms, epoch.after_revision));
        let restores = self.timeline().gaps.into_iter().map(|gap| (gap.after_ms, gap.until_revision));
        let earlier = epochs.chain(restores).filter(|(time_ms, _)| *time_ms < purge.time_ms);
        earlier.map(|(_, revision)| revision).max().unwrap_or(0)
    }
}
