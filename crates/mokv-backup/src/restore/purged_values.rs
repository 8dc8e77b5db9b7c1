//! Finds the keys that hold a purged value again, because a restore or a disk rollback has undone the purge.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_base::problems::{Problem, report};
use mokv_store::{Record, Store};

use crate::restore::load::Restoring;
use crate::restore::purges::LostPurges;
use crate::{Backup, BackupError, Moment};

impl Backup {
    /// Finds the keys whose purged value may be current again after a restore or a disk rollback. Returns each key with
    /// its current value. Keys that cannot be checked are returned too.
    ///
    /// `parent` is the backup folder that was in use before the restore or rollback.
    pub(crate) async fn find_revived(&self, lost: &LostPurges, parent: &str) -> BTreeMap<Bytes, Bytes> {
        let store = self.node().store();
        // The loop compares each current value with the value at the revision that the store was rolled back to. That
        // revision is known only if the node started after the rollback. If a running VM was rolled back, the loop
        // skips the comparison and returns the key.
        let is_after_start = self.node().floor().is_unchecked();
        let holds = |then: Option<Record>, value: &Bytes| then.is_some_and(|then| then.value == value);
        let (mut revived, mut undecided) = (BTreeMap::new(), BTreeMap::<u64, Vec<(Bytes, Bytes)>>::new());
        for purge in lost.by_key.values().flatten() {
            let Some(value) = store.suspect_value(purge) else { continue };
            let (key, revision) = (purge.key.clone(), store.revision_before(purge));
            let is_unchanged = store.get(&key).record.is_some_and(|current| current.mod_revision <= revision);
            if !is_after_start || revision == 0 || is_unchanged {
                revived.insert(key, value);
                continue;
            }
            match store.trace(&key, revision).or_else(|| store.kept_record(&key, revision)) {
                Some(then) => revived.extend(holds(then, &value).then_some((key, value))),
                None => undecided.entry(revision).or_default().push((key, value)),
            }
        }
        for (revision, mut pairs) in undecided {
            let _alone = self.inner.loading.lock().await;
            if let Some(copy) = self.load_state(parent, revision).await {
                if !self.is_of_lost_history(&copy) {
                    pairs.retain(|(key, value)| holds(copy.get(key).record, value));
                }
                self.room().free(copy).await;
            }
            revived.extend(pairs);
        }
        revived
    }

    /// Restores `revision` from the backup folder named `line` into a temporary store. On failure, records a problem and
    /// returns `None`.
    async fn load_state(&self, line: &str, revision: u64) -> Option<Store> {
        // A restore makes the revision number jump ahead, and the old backup does not have the skipped revisions. If
        // `revision` is the end of such a jump, load the last revision before the jump.
        let gap = self.node().store().timeline().gaps.into_iter().find(|gap| gap.until_revision == revision);
        let (folder, moment) = (format!("{line}/"), Moment::Revision(gap.map_or(revision, |gap| gap.after_revision)));
        let loaded = async { Restoring::open(&**self.target(), &folder, self.room()).await?.load(moment).await }.await;
        let warn = |error: &BackupError| {
            report(
                Problem::Backup,
                format_args!("cannot load the old backup to check which values were purged: {error}"),
            )
        };
        loaded.inspect_err(warn).ok().map(|restored| restored.store)
    }
}
