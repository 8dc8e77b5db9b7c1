//! Finds out which keys the cluster of a backup folder has purged.

use crate::backup::format::names::{Note, note_path};
use crate::backup::format::purges::decode_purges;
use crate::backup::restore::load::{Restored, Restoring};
use crate::backup::restore::source::fetch;
use crate::backup::target::listing::Outline;
use crate::backup::{Backup, BackupError, Moment};
use crate::store::Purges;

impl Backup {
    /// Reads the list of purges in `folder`. If the list is missing or damaged, takes it from the folder's newest state.
    pub(in crate::backup) async fn purges_in(&self, folder: &str, outline: &Outline) -> Result<Purges, BackupError> {
        if let Some(note) = outline.purges()
            && let Ok(object) = fetch(&**self.target(), &note_path(folder, &note)).await?
            && object.is_authentic
            && let Some(list) = decode_purges(&object.bytes)
        {
            return Ok(list);
        }
        let is_of_older_release =
            !outline.notes.iter().any(|note| matches!(note, Note::Epoch { .. } | Note::Purges(_)));
        match self.replay_purges(folder).await {
            // Older releases kept no list, so none has been lost.
            Err(_) if is_of_older_release => Ok(Purges::default()),
            replayed => replayed,
        }
    }

    /// Returns the Unix time in milliseconds up to which the list of purged keys is incomplete, or 0 if it is complete.
    pub(in crate::backup) fn purges_unknown_until_ms(&self) -> u64 {
        self.node().store().access().rules().backup().map_or(0, |record| record.purges_unknown_until_ms)
    }

    async fn replay_purges(&self, folder: &str) -> Result<Purges, BackupError> {
        let _alone = self.inner.loading.lock().await;
        let mut restoring = Restoring::open(&**self.target(), folder, self.room()).await?;
        let Restored { store, .. } = restoring.load(Moment::Newest).await?;
        let purges = Purges::clone(&store.purges());
        self.room().free(store).await;
        Ok(purges)
    }
}
