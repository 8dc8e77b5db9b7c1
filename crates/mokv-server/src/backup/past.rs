//! Reads historical key-value pairs from the backup, including revisions that the nodes have already compacted.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::load::{Restored, load};
use super::{Backup, BackupError, Moment, read_newest};
use crate::store::{ChunkLimit, KeyRange, Pair};

/// The contents of a key range at an earlier point in time.
#[derive(Debug)]
pub struct Past {
    /// Store revision at which the range was read.
    pub revision: u64,
    /// The leader's timestamp for the last restored write, in Unix milliseconds. It is 0 if all data came from a
    /// snapshot.
    pub time_ms: u64,
    /// The key-value pairs, sorted by key.
    pub pairs: Vec<Pair>,
}

/// Time allowed for the leader to upload recent changes. A read from the backup waits at most this long plus one upload
/// interval.
const STORED_WITHIN: Duration = Duration::from_secs(30);

const POLL: Duration = Duration::from_millis(200);

impl Backup {
    /// Waits until the backup covers `moment`, or has caught up with this node's current revision. Without this wait,
    /// undoing a recent deletion could miss the writes made just before it.
    async fn await_stored(&self, folder: &str, moment: Moment) -> Result<(), BackupError> {
        let (revision, began) = (self.node().store().stats().revision, Instant::now());
        loop {
            let catalog = read_newest(&*self.inner.target, folder).await?;
            let last = catalog.newest_base().map(|base| catalog.end_of(base)).unwrap_or_default();
            let is_covered = match moment {
                // This moment means whatever the backup has now.
                Moment::Newest => true,
                Moment::Revision(wanted) => last.revision >= wanted,
                // Ignore the snapshot's time, because it is later than the snapshot's last write.
                Moment::Time(time_ms) => catalog
                    .newest_base()
                    .is_some_and(|base| catalog.after(base.index).iter().any(|log| log.time_ms > time_ms)),
            };
            if is_covered || last.revision >= revision {
                return Ok(());
            }
            if began.elapsed() > STORED_WITHIN + self.inner.options.interval {
                return Err(BackupError::TooLate { revision: last.revision, time_ms: last.time_ms });
            }
            sleep(POLL).await;
        }
    }

    /// Reads `range` from the backup as of `moment`. This restores a full copy of the store into memory, so only one
    /// such read runs at a time.
    ///
    /// # Errors
    ///
    /// Fails if the backup is inaccessible or corrupt, or does not cover `moment`.
    pub async fn read_past(&self, range: &KeyRange, moment: Moment) -> Result<Past, BackupError> {
        let folder = self.folder().ok_or_else(|| BackupError::Empty(self.inner.target.name()))?;
        self.await_stored(&folder, moment).await?;
        let _alone = self.inner.loading.lock().await;
        let Restored { store, time_ms, .. } = load(&*self.inner.target, &folder, moment).await?;
        let revision = store.stats().revision;
        let limit = ChunkLimit { entries_max: usize::MAX, bytes_max: usize::MAX };
        let pairs = match store.view(revision) {
            Ok(view) if revision > 0 => view.scan(range, limit).pairs,
            _ => Vec::new(),
        };
        self.node().tasks().free(store);
        Ok(Past { revision, time_ms, pairs })
    }
}
