//! The only reader of the past. It enforces the [floor](crate::backup_link::Floor), and chooses between three sources:
//!
//! | source | has | is used for |
//! |---|---|---|
//! | the history | the recent changes of all keys | every read |
//! | kept versions | the last changes of some keys | a native `Get`, a key's versions, and [`Gate::recall`] |
//! | the backup | every state within its retention period | [`Gate::recall`] |
//!
//! A state comes from the first source that has it exactly. The versions of a key are merged from the first two.

mod versions;

use std::ops::RangeInclusive;

use bytes::Bytes;
use mokv_proto::inspect::ReadPastResponse;
use mokv_store::access::Needs;
use mokv_store::{ChunkLimit, Compacted, Cursor, KeyRange, PastState, Record, TimeSearch, View};
use tokio::task::yield_now;
use tonic::Status;

use super::reads::sorted;
use super::{CHUNK, Fresh, Gate, HeldView};
use crate::backup_link::{BackupCopy, Floor, Moment, no_backup};
use crate::error::CallError;
use crate::watches::WatchError;

/// An earlier state of a range, which a client reads in chunks.
pub struct Past {
    /// The description of the state, without its pairs.
    pub head: ReadPastResponse,
    gate: Gate,
    source: Source,
    /// The keys that have not been read yet.
    rest: Option<KeyRange>,
}

enum Source {
    /// The store before its first revision.
    Empty,
    History(HeldView),
    /// The kept versions, which show the same state throughout these revisions.
    Versions(RangeInclusive<u64>),
    Backup(HeldView<Box<dyn BackupCopy>>),
}

impl Past {
    /// Returns the states of the next keys, or `None` after the last ones.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<(Bytes, PastState)>>, CallError> {
        let Some(range) = self.rest.take() else { return Ok(None) };
        let (states, rest) = match &self.source {
            Source::Empty => (Vec::new(), None),
            Source::History(view) => {
                let chunk = view.read(|view| view.scan(&range, CHUNK))?;
                let pairs = chunk.pairs.into_iter().map(|pair| (pair.key, PastState::Present(pair.record)));
                (pairs.collect(), chunk.next.map(|next| range.clone().starting_at(next)))
            }
            Source::Versions(revisions) => {
                self.gate.read(|store| store.kept_chunk(&range, revisions, CHUNK))?.ok_or_else(|| {
                    CallError::ReadTooSlow("its kept versions were dropped while the client read it".into())
                })?
            }
            Source::Backup(copy) => copy.read(|copy| copy.chunk(&range, CHUNK))?,
        };
        self.gate.require(|| Needs::read(range))?;
        self.rest = rest;
        Ok(Some(states))
    }
}

impl Gate {
    /// Waits until the floor is at or below `revision`. A client that may not read `range` does not wait.
    async fn above_floor(&self, range: &KeyRange, revision: u64) -> Result<(), CallError> {
        if revision < self.node.floor().revision() {
            self.require(|| Needs::read(range.clone()))?;
            // Boxed, to keep the future of every read small.
            Box::pin(self.node.floor().require(revision, self.deadline)).await?;
        }
        Ok(())
    }

    /// Like [`Gate::above_floor`], but the latest revision, which 0 stands for, is always readable.
    async fn readable(&self, range: &KeyRange, revision: u64) -> Result<(), CallError> {
        if revision == 0 || revision >= self.node.revision() { Ok(()) } else { self.above_floor(range, revision).await }
    }

    /// Returns a view of `range` at `revision` from the history, or at the latest revision if that is 0.
    pub async fn view(&self, _: Fresh, range: &KeyRange, revision: u64) -> Result<View, CallError> {
        self.readable(range, revision).await?;
        let view = self.checked(|| Needs::read(range.clone()), |store| store.view(revision))?;
        Ok(sorted(view?).await.restricted_to(range))
    }

    /// Reads from the history the record that `key` had at `revision`, which must not be 0.
    pub async fn get_at(&self, fresh: Fresh, key: &Bytes, revision: u64) -> Result<Option<Record>, CallError> {
        let keys = KeyRange::key(key.clone());
        self.readable(&keys, revision).await?;
        match self.checked(|| Needs::read(keys.clone()), |store| store.trace(key, revision))? {
            Some(record) => Ok(record),
            None => Ok(Box::pin(self.view(fresh, &keys, revision)).await?.get(key)),
        }
    }

    /// Like [`Gate::get_at`], but uses the key's kept versions if `revision` is compacted.
    pub async fn recall_key(&self, fresh: Fresh, key: &Bytes, revision: u64) -> Result<Option<Record>, CallError> {
        match self.get_at(fresh, key, revision).await {
            Err(missing @ CallError::View(_)) => self
                .checked(|| Needs::read(KeyRange::key(key.clone())), |store| store.exact_record(key, revision))?
                .ok_or(missing),
            found => found,
        }
    }

    /// Opens the state of `range` at `moment`, from the first source that has it.
    pub async fn recall(&self, fresh: Fresh, range: KeyRange, moment: Moment) -> Result<Past, Status> {
        self.require(|| Needs::read(range.clone()))?;
        let remembered = match moment {
            Moment::Newest => None,
            Moment::Revision(revision) => {
                self.source_of_revision(fresh, &range, revision).await?.map(|source| (source, revision, 0))
            }
            Moment::Time(time_ms) => self.source_of_time(&range, time_ms).await?,
        };
        let Some((source, revision, time_ms)) = remembered else { return self.read_backup(range, moment).await };
        let earlier_revision = self.node.store().before_deletion(&range, revision);
        let head = ReadPastResponse { revision, time_ms, earlier_revision, ..ReadPastResponse::default() };
        Ok(Past { head, gate: self.clone(), source, rest: Some(range) })
    }

    /// Opens the state of `range` at `moment` from the backup.
    pub async fn read_backup(&self, range: KeyRange, moment: Moment) -> Result<Past, Status> {
        self.require(|| Needs::read(range.clone()))?;
        let backup = self.node.backup().ok_or_else(no_backup)?;
        self.above_floor(&range, 0).await?;
        let opened = backup.open(moment, range.clone()).await;
        let result = if opened.is_ok() { "ok" } else { "failed" };
        self.audit("ReadPast", result, format_args!("{} at {moment}", range.in_words()));
        let (head, copy) = opened?;
        // The permission may have been revoked while the backup was loaded.
        self.require(|| Needs::read(range.clone()))?;
        let source = Source::Backup(HeldView::guarded(self.node.clone(), copy));
        Ok(Past { head, gate: self.clone(), source, rest: Some(range) })
    }

    /// Returns the source in memory that has all of `range` at `revision`, if any.
    async fn source_of_revision(
        &self,
        fresh: Fresh,
        range: &KeyRange,
        revision: u64,
    ) -> Result<Option<Source>, CallError> {
        self.above_floor(range, revision).await?;
        if revision == 0 {
            return Ok(Some(Source::Empty));
        }
        // A compacted revision is still readable if the range did not change until the history begins.
        let unchanged_until = self.node.watches().go_on(range, revision).await.unwrap_or(revision);
        match self.view(fresh, range, unchanged_until).await {
            Ok(view) => Ok(Some(Source::History(HeldView::guarded(self.node.clone(), view)))),
            Err(CallError::View(_)) => Ok(self.kept_source(range, revision..=revision).await),
            Err(error) => Err(error),
        }
    }

    /// Returns the kept versions if they have all of `range` at the Unix time `time_ms`, with the revision and the time
    /// of that state. The history has no times.
    async fn source_of_time(&self, range: &KeyRange, time_ms: u64) -> Result<Option<(Source, u64, u64)>, Status> {
        // A rollback may have discarded the writes of a time before this node's start.
        if let Some(backup) = self.node.backup().filter(|backup| !backup.was_running_at(time_ms)) {
            self.above_floor(range, 0).await?;
            backup.await_fork_check().await?;
            self.renewed().latest().await?;
        }
        let store = self.node.store();
        if !store.keeps_versions_in(range) {
            return Ok(None);
        }
        let (mut search, mut rest) = (TimeSearch::new(store, time_ms), range.clone());
        while let Some(next) = search.step(store, &rest) {
            rest = next;
            yield_now().await;
        }
        let Some((revisions, (revision, time_ms))) = search.revisions(store).zip(search.before) else {
            return Ok(None);
        };
        self.above_floor(range, *revisions.end()).await?;
        Ok(self.kept_source(range, revisions).await.map(|source| (source, revision, time_ms)))
    }

    /// Returns the kept versions if they have every key in `range`, unchanged throughout `revisions`.
    async fn kept_source(&self, range: &KeyRange, revisions: RangeInclusive<u64>) -> Option<Source> {
        let mut rest = Some(range.clone());
        while let Some(range) = rest {
            (_, rest) = self.node.store().kept_chunk(&range, &revisions, CHUNK)?;
            yield_now().await;
        }
        Some(Source::Versions(revisions))
    }

    /// Returns the revision after which a watch on `range` begins, if its client has seen the revision `after`. That
    /// skips the unreadable revisions, and fails if one of them changed `range`. The client then lists its keys again.
    pub(super) async fn watch_start(&self, range: &KeyRange, after: u64) -> Result<u64, CallError> {
        let floor = match self.above_floor(range, after).await {
            Ok(()) => 0,
            Err(error) => self.node.floor().overdue().filter(|floor| *floor != Floor::UNKNOWN).ok_or(error)?,
        };
        let after = self.node.watches().go_on(range, after).await.map_err(WatchError::Compacted)?;
        let hidden_before = self.node.store().purges().hidden_before;
        let after = self.skip_until(range, after, hidden_before).await.map_err(WatchError::Compacted)?;
        self.skip_until(range, after, floor)
            .await
            .map_err(|Compacted { oldest }| CallError::Withheld { oldest: oldest + 1 })
    }

    /// Returns the later of `after` and `oldest`. Fails if `range` changed between them.
    async fn skip_until(&self, range: &KeyRange, after: u64, oldest: u64) -> Result<u64, Compacted> {
        let mut cursor = Cursor::after(after);
        while cursor.revision() < oldest {
            let found = self.node.store().changes(cursor, range, ChunkLimit::default())?;
            if found.changes.first().is_some_and(|change| change.revision <= oldest) {
                return Err(Compacted { oldest });
            }
            cursor = found.next;
            yield_now().await;
        }
        Ok(after.max(oldest))
    }
}
