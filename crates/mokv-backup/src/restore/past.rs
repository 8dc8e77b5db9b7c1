//! Reads historical key-value pairs from the backup, including revisions that the nodes have already compacted.

use std::time::Duration;

use mokv_base::types::units::{millis, timestamp};
use mokv_node::Freshness;
use mokv_proto::inspect::BackupHealth;
use mokv_proto::internal::BackupRequest;
use mokv_raft::Leader;
use mokv_store::{Chunk, ChunkLimit, KeyRange, Pair, Purges, Store, Timeline};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep};

use crate::format::clock::SKEW_MS;
use crate::restore::lineage::Location;
use crate::restore::load::{Restored, Restoring};
use crate::restore::source::{ClusterBackup, EndPosition};
use crate::target::listing::Outline;
use crate::{Backup, BackupError, End, Moment};

/// A read from the backup waits for the leader to upload recent changes. It fails after this time plus one upload
/// interval.
const STORED_WITHIN: Duration = Duration::from_secs(30);

/// Time allowed for a new leader to check the backup.
const FIRST_CHECK_WITHIN: Duration = Duration::from_secs(5);

/// Timeout for catching up with the leader.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(2);

const POLL: Duration = Duration::from_millis(200);

/// A copy of the store at an earlier time. To limit memory use, a node keeps only one such copy, and other requests
/// wait.
#[derive(Debug)]
pub struct Past<'a> {
    /// Store revision at that time.
    pub revision: u64,
    /// The leader's timestamp for the last restored write, in Unix milliseconds. It is 0 if all data came from a
    /// snapshot.
    pub time_ms: u64,
    store: Store,
    timeline: Timeline,
    uploaded_purges: Purges,
    backup: &'a Backup,
    _alone: MutexGuard<'a, ()>,
}

impl Past<'_> {
    /// Returns the next chunk of pairs in `range`.
    pub fn scan(&self, range: &KeyRange, limit: ChunkLimit) -> Chunk {
        self.store.pin().scan(range, limit)
    }

    /// See [`Store::before_deletion`].
    pub fn before_deletion(&self, keys: &KeyRange) -> u64 {
        self.store.before_deletion(keys, self.revision)
    }

    /// See [`Store::tracked_value_since`].
    pub fn value_since(&self) -> u64 {
        self.store.tracked_value_since()
    }

    /// Returns a predicate that is true for purged values. They must not be sent to a client.
    pub fn purge_filter(&self) -> impl Fn(&Pair) -> bool {
        let live = self.backup.node().store().purges();
        move |Pair { key, record }| {
            [&*live, &self.uploaded_purges].iter().any(|list| list.hides(key, &record.value, &self.timeline.purges))
        }
    }

    /// Returns whether the state at `moment` was lost in a rollback of the cluster's disks. Always `false` unless
    /// `moment` is a time.
    pub fn is_rolled_back(&self, moment: Moment) -> bool {
        let (Moment::Time(time_ms), access) = (moment, self.backup.node().store().access()) else { return false };
        let mut forks = access.rules().backup().into_iter().flat_map(|record| &record.forks);
        forks.any(|fork| self.timeline.last_ms > fork.after_ms && time_ms < fork.until_ms)
    }

    /// Frees this copy of the store, and then releases the lock so that the next request can load a copy.
    pub async fn close(self) {
        self.backup.room().free(self.store).await;
    }
}

impl Backup {
    /// Returns whether this node was already running at `time_ms`.
    pub fn was_running_at(&self, time_ms: u64) -> bool {
        time_ms.saturating_add(millis(self.inner.started.elapsed())) >= self.now_ms()
    }

    /// Waits until the leader has checked the backup once, because that check reveals whether the disks were rolled
    /// back. Does not wait if this node was already running at `time_ms`.
    pub async fn await_fork_check(&self, time_ms: u64) -> Result<(), BackupError> {
        if self.was_running_at(time_ms) || self.known_state().checked_ago_ms.is_some() {
            return Ok(());
        }
        let request = BackupRequest { check_within_ms: millis(STORED_WITHIN), upload: true, damaged: Vec::new() };
        let state = self.ask_leader(request).await.state.unwrap_or_default();
        state.checked_ago_ms.map(drop).ok_or_else(|| {
            BackupError::Unhealthy(format!(
                "{}. Until it has been checked, name a revision instead of a time",
                state.problem
            ))
        })
    }

    /// Waits until the backup covers `moment`, or has caught up with the cluster. Without this wait, undoing a recent
    /// deletion could miss the writes made just before it.
    async fn await_stored(&self, moment: Moment) -> Result<(), BackupError> {
        let (began, mut revision) = (Instant::now(), None);
        loop {
            let state = self.ask_leader(BackupRequest::default()).await.state.unwrap_or_default();
            let revision = *revision.get_or_insert(state.revision.max(self.node().store().revision()));
            // If the leader cannot report the backup's state, list the backup directly. It may already cover the
            // moment.
            let last = match state.spans.last() {
                Some(span) => End { index: 0, revision: span.revision, time_ms: span.until_ms },
                // Wait, because the new leader has not yet checked that the backup belongs to this cluster's history.
                None if self.node().raft().leader() != Leader::Unknown
                    && state.health() == BackupHealth::Unknown
                    && began.elapsed() < FIRST_CHECK_WITHIN =>
                {
                    sleep(POLL).await;
                    continue;
                }
                None => match self.own_ledger().await {
                    Err(BackupError::Empty(_)) if began.elapsed() < STORED_WITHIN => End::default(),
                    listed => listed?.safe,
                },
            };
            if last.revision >= revision || self.covers(moment, last, state.now_ms).await? {
                return Ok(());
            }
            if began.elapsed() > STORED_WITHIN + self.inner.options.interval {
                return Err(BackupError::TooLate { revision: last.revision, time_ms: last.time_ms });
            }
            sleep(POLL).await;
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
            && (self.was_running_at(time_ms) || !self.node().store().has_gap_at(time_ms, 0))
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
        self.node().state_barrier(Freshness::LINEARIZABLE, Instant::now() + CAUGHT_UP_WITHIN).await.is_ok()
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

    /// Restores the store as of `moment` into memory.
    ///
    /// # Errors
    ///
    /// Fails if the backup is inaccessible or corrupt, does not cover `moment`, or does not fit the memory budget.
    pub async fn open_past(&self, moment: Moment) -> Result<Past<'_>, BackupError> {
        self.open_past_of(moment, &KeyRange::all()).await
    }

    /// Restores the store as of `moment` into memory, like [`Backup::open_past`]. If `keys` is a single key, also
    /// records when that key last changed, for [`Past::before_deletion`] and [`Past::value_since`].
    pub async fn open_past_of(&self, moment: Moment, keys: &KeyRange) -> Result<Past<'_>, BackupError> {
        self.await_stored(moment).await?;
        let own = self.folder().ok_or_else(|| BackupError::Empty(self.target().name()))?;
        let outline = Outline::read(&**self.target(), &own, 0).await?;
        let folder = self.folder_at(moment, own, &outline).await?;
        let uploaded_purges = self.uploaded_purges().await?;
        let _alone = self.inner.loading.lock().await;
        let mut restoring = Restoring::open(&**self.target(), &folder, self.room()).await?;
        restoring.tracked = keys.only_key().map(|key| key.to_vec().into());
        let Restored { store, time_ms, .. } = restoring.load(moment).await?;
        if matches!(moment, Moment::Revision(_)) && self.is_of_lost_history(&store) {
            self.room().free(store).await;
            return Err(BackupError::Local(
                "the backup of that revision has diverged from this cluster's history: name a time instead".into(),
            ));
        }
        let (timeline, live) = (store.timeline(), self.node().store().purges());
        let unknown_ms =
            uploaded_purges.evicted_ms.max(live.evicted_ms).max(self.purges_unknown_until_ms(&outline.notes));
        if unknown_ms > 0 && timeline.last_ms <= unknown_ms {
            self.room().free(store).await;
            return Err(BackupError::Local(format!(
                "the list of purged keys is incomplete before {}, so earlier values may not be read: use `mokv snapshot restore`",
                timestamp(unknown_ms)
            )));
        }
        Ok(Past { revision: store.revision(), time_ms, store, timeline, uploaded_purges, backup: self, _alone })
    }
}
