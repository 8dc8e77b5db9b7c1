//! Reads historical key-value pairs from the backup, including revisions that the nodes have already compacted.

use std::mem;
use std::time::Duration;

use mokv_base::types::units::timestamp;
use mokv_node::backup_link::{ANSWER_TIMEOUT, BackupCopy, BackupSource, Opened};
use mokv_node::{Freshness, Node};
use mokv_proto::inspect::{GetBackupResponse, ReadPastResponse};
use mokv_proto::internal::BackupRequest;
use mokv_store::{ChunkLimit, KeyRange, Pair, PastChunk, PastState, Purges, Store};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::format::clock::SKEW_MS;
use crate::restore::lineage::Location;
use crate::restore::load::{Restored, Restoring};
use crate::restore::source::{ClusterBackup, EndPosition};
use crate::target::listing::Outline;
use crate::{Backup, BackupError, End, Moment};

/// A copy of the store at an earlier time. To limit memory use, a node keeps only one such copy, and other requests
/// wait.
struct StoreCopy {
    store: Store,
    uploaded_purges: Purges,
    node: Node,
    alone: Option<OwnedMutexGuard<()>>,
}

impl BackupCopy for StoreCopy {
    fn chunk(&self, range: &KeyRange, limit: ChunkLimit) -> PastChunk {
        let (chunk, live, of_copy) =
            (self.store.pin().scan(range, limit), self.node.store().purges(), self.store.purges());
        let state = |Pair { key, record }| {
            let is_purged =
                [&*live, &self.uploaded_purges].iter().any(|list| list.hides(&key, &record.value, &of_copy));
            (key, if is_purged { PastState::Purged } else { PastState::Present(record) })
        };
        (chunk.pairs.into_iter().map(state).collect(), chunk.next.map(|next| range.clone().starting_at(next)))
    }
}

impl Drop for StoreCopy {
    fn drop(&mut self) {
        // Free the memory on another thread, and only then let the next request load a copy.
        self.node.tasks().free((mem::take(&mut self.store), self.alone.take()));
    }
}

impl Backup {
    /// See [`BackupSource::await_fork_check`].
    pub(crate) async fn await_fork_check(&self) -> Result<(), BackupError> {
        if self.known_state().checked_ago_ms.is_some() {
            return Ok(());
        }
        let state = self.have_leader_upload(Vec::new()).await.state.unwrap_or_default();
        state.checked_ago_ms.map(drop).ok_or_else(|| {
            BackupError::Unhealthy(format!(
                "{}. Until it has been checked, name a revision instead of a time",
                state.problem
            ))
        })
    }

    /// Has the leader upload the latest writes, unless the backup covers `moment` already. Otherwise, undoing a recent
    /// deletion could miss the writes made just before it.
    async fn await_stored(&self, moment: Moment) -> Result<(), BackupError> {
        let end_of = |state: &GetBackupResponse| {
            state.spans.last().map(|span| End { index: 0, revision: span.revision, time_ms: span.until_ms })
        };
        let known = self.ask_leader(BackupRequest::default()).await.state.unwrap_or_default();
        let revision = known.revision.max(self.node().store().revision());
        if let Some(last) = end_of(&known)
            && (last.revision >= revision || self.covers(moment, last, known.now_ms).await?)
        {
            return Ok(());
        }
        let state = self.have_leader_upload(Vec::new()).await.state.unwrap_or_default();
        let last = match end_of(&state) {
            Some(last) => last,
            // The leader cannot report the backup's state, but the backup may still cover the moment.
            None => self.own_ledger().await?.safe,
        };
        match last.revision >= revision || self.covers(moment, last, state.now_ms).await? {
            true => Ok(()),
            false => Err(BackupError::TooLate { revision: last.revision, time_ms: last.time_ms }),
        }
    }

    /// Returns whether a backup that ends at `last` has every write up to `moment`. `now_ms` is the leader's time.
    async fn covers(&self, moment: Moment, last: End, now_ms: u64) -> Result<bool, BackupError> {
        let time_ms = match moment {
            // `Newest` means the latest state in the backup, so it is always covered.
            Moment::Newest => return Ok(true),
            Moment::Revision(wanted) => return Ok(last.revision >= wanted),
            Moment::Time(time_ms) => time_ms,
        };
        // Do not trust a backup timestamp that is in the future, because it came from an incorrect clock.
        if last.time_ms <= time_ms || last.time_ms > now_ms + SKEW_MS {
            return Ok(false);
        }
        // Look for a log entry that was written after `time_ms`. Only such an entry proves that all earlier writes have
        // been uploaded, because `last.time_ms` may be just the time of an upload.
        let folder = self.folder().unwrap_or_default();
        match ClusterBackup::open(&**self.target(), &folder).await?.locate(time_ms).await {
            // An older folder may hold that time.
            Err(BackupError::TooEarly(_)) => Ok(true),
            position => Ok(!matches!(position?, EndPosition::End)),
        }
    }

    /// Returns the backup folder that covers `moment`. It belongs either to this cluster or to a predecessor, such as
    /// the cluster that this cluster was restored from.
    async fn folder_at(&self, moment: Moment, own: String, outline: &Outline) -> Result<String, BackupError> {
        if !outline.catalog.bases_for(moment).is_empty() {
            return Ok(own);
        }
        let location = Location::read(&**self.target()).await?;
        let Some(this) = location.clusters.iter().find(|cluster| cluster.folder() == own) else { return Ok(own) };
        let earlier = location.at(this, moment)?;
        if let Moment::Time(time_ms) = moment
            && earlier != this
            && !this.descends_from(earlier)
            && (self.inner.was_running_at(time_ms) || !self.node().store().has_gap_at(time_ms, 0))
        {
            return Err(BackupError::Local(
                "the backup has that time only from a copy of this cluster: name another time or a revision".into(),
            ));
        }
        // Refuse any time after the last upload to that folder. Writes after that upload may be lost, or may be in the
        // backup of the cluster that came next.
        earlier.check_reaches(moment, Duration::ZERO)?;
        Ok(earlier.folder())
    }

    /// Returns whether `copy` contains writes that this cluster has lost, for example in a disk rollback. The revision
    /// number of `copy` then means a different state in this cluster.
    pub(super) fn is_of_lost_history(&self, copy: &Store) -> bool {
        let (live, revision) = (self.node().store(), copy.revision());
        let writer = |store: &Store| {
            store.epochs().into_iter().rfind(|epoch| epoch.after_revision < revision).map(|epoch| epoch.id)
        };
        let is_since_restore = live.timeline().gaps.last().is_none_or(|gap| revision > gap.until_revision);
        is_since_restore && writer(live).is_some_and(|own| Some(own) != writer(copy))
    }

    /// Waits briefly until this node has applied every committed entry, and returns whether it has.
    pub(crate) async fn try_catch_up(&self) -> bool {
        self.node().state_barrier(Freshness::LINEARIZABLE, Instant::now() + ANSWER_TIMEOUT).await.is_ok()
    }

    /// Reads the list of purges from the backup, because this node may not have applied all of them.
    ///
    /// Returns an empty list instead if the leader has checked the backup and this node catches up with the leader in
    /// time. This node then already has every purge.
    async fn uploaded_purges(&self) -> Result<Purges, BackupError> {
        let is_checked = self.ask_leader(BackupRequest::default()).await.index > 0;
        if is_checked && self.try_catch_up().await {
            return Ok(Purges::default());
        }
        let folder = self.folder().unwrap_or_default();
        let outline = Outline::read(&**self.target(), &folder, u64::MAX).await?;
        self.purges_in(&folder, &outline).await.map(|found| found.list).map_err(|error| {
            BackupError::Local(format!("cannot read the backup's list of purged keys, which restores need: {error}"))
        })
    }

    /// Restores the store as of `moment` into memory. If `keys` is a single key, also finds out when that key last
    /// changed.
    pub(crate) async fn open_past(&self, moment: Moment, keys: &KeyRange) -> Result<Opened, BackupError> {
        self.await_stored(moment).await?;
        let own = self.folder().ok_or_else(|| BackupError::Empty(self.target().name()))?;
        let outline = Outline::read(&**self.target(), &own, 0).await?;
        let folder = self.folder_at(moment, own, &outline).await?;
        let uploaded_purges = self.uploaded_purges().await?;
        let alone = Some(self.inner.loading.clone().lock_owned().await);
        let mut restoring = Restoring::open(&**self.target(), &folder, self.room()).await?;
        restoring.tracked = keys.only_key().map(|key| key.to_vec().into());
        let Restored { store, time_ms, .. } = restoring.load(moment).await?;
        let copy = StoreCopy { store, uploaded_purges, node: self.node().clone(), alone };
        if matches!(moment, Moment::Revision(_)) && self.is_of_lost_history(&copy.store) {
            return Err(BackupError::Local(
                "the backup of that revision has diverged from this cluster's history: name a time instead".into(),
            ));
        }
        let (last_ms, live) = (copy.store.timeline().last_ms, self.node().store().purges());
        let unknown_ms =
            copy.uploaded_purges.evicted_ms.max(live.evicted_ms).max(self.purges_unknown_until_ms(&outline.notes));
        if unknown_ms > 0 && last_ms <= unknown_ms {
            return Err(BackupError::Local(format!(
                "the list of purged keys is incomplete before {}, so earlier values may not be read: use `mokv snapshot restore`",
                timestamp(unknown_ms)
            )));
        }
        let (revision, access) = (copy.store.revision(), self.node().store().access());
        let mut forks = access.rules().backup().into_iter().flat_map(|record| &record.forks);
        let head = ReadPastResponse {
            revision,
            time_ms,
            pairs: Vec::new(),
            earlier_revision: copy.store.before_deletion(keys, revision),
            value_since: copy.store.tracked_value_since(),
            rolled_back: matches!(moment, Moment::Time(at_ms) if forks.any(|fork| last_ms > fork.after_ms && at_ms < fork.until_ms)),
        };
        Ok((head, Box::new(copy)))
    }
}
