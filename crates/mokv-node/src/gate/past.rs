//! Reads earlier revisions from a node's memory. Uses the store's change history if possible, and otherwise the old
//! versions kept for each key.

use std::ops::RangeInclusive;

use mokv_store::access::Needs;
use mokv_store::{KeyRange, PastChunk, PastState, Record, TimeSearch};
use tokio::task::yield_now;

use super::{CHUNK, Fresh, Gate, HeldView};
use crate::error::CallError;

/// An earlier state of a range that is still in memory. Read it with [`Gate::past_chunk`].
#[derive(Debug)]
pub struct Remembered {
    /// The revision of the state.
    pub revision: u64,
    /// The Unix time of `revision` in milliseconds, or 0 if it is unknown.
    pub time_ms: u64,
    source: Source,
}

#[derive(Debug)]
enum Source {
    /// The store before its first revision.
    Empty,
    History(HeldView),
    Versions(RangeInclusive<u64>),
}

impl Gate {
    /// Finds the state of `range` at `revision`. Returns `None` if any part of that state is not in memory.
    pub async fn remember_revision(
        &self,
        fresh: Fresh,
        range: &KeyRange,
        revision: u64,
    ) -> Result<Option<Remembered>, CallError> {
        if revision == 0 {
            return Ok(Some(Remembered { revision, time_ms: 0, source: Source::Empty }));
        }
        match self.view(fresh, range, self.unchanged_until(range, revision).await.unwrap_or(revision)).await {
            Ok(view) => {
                let view = HeldView::new(self.node.clone(), view, None);
                view.guard();
                Ok(Some(Remembered { revision, time_ms: 0, source: Source::History(view) }))
            }
            Err(CallError::View(_)) => self.remember_versions(range, revision..=revision, 0).await,
            Err(error) => Err(error),
        }
    }

    /// Like [`Gate::remember_revision`], but takes a Unix time in milliseconds. Searches only the old versions kept for
    /// each key, because the change history has no timestamps.
    pub async fn remember_time(
        &self,
        _: Fresh,
        range: &KeyRange,
        time_ms: u64,
    ) -> Result<Option<Remembered>, CallError> {
        let store = self.node.store();
        if !store.keeps_versions_in(range) {
            return Ok(None);
        }
        let (mut search, mut rest) = (TimeSearch::new(store, time_ms), range.clone());
        while let Some(next) = search.step(store, &rest) {
            rest = next;
            yield_now().await;
        }
        let Some((revisions, (_, time_ms))) = search.revisions(store).zip(search.before) else { return Ok(None) };
        self.remember_versions(range, revisions, time_ms).await
    }

    /// Helps a client to find deleted keys: returns the last earlier revision at which `range` may still have had keys.
    /// The search goes back from the state `past`, in which `range` must be empty.
    pub fn before_deletion(&self, past: &Remembered, range: &KeyRange) -> u64 {
        self.node.store().before_deletion(range, past.revision)
    }

    /// Reads the next chunk of `range` from the earlier state `past`.
    pub fn past_chunk(&self, past: &Remembered, range: &KeyRange) -> Result<PastChunk, CallError> {
        self.checked(
            || Needs::read(range.clone()),
            |store| match &past.source {
                Source::Empty => Ok((Vec::new(), None)),
                Source::History(view) => {
                    let chunk = view.read(|view| view.scan(range, CHUNK))?;
                    let pairs = chunk.pairs.into_iter().map(|pair| (pair.key, PastState::Present(pair.record)));
                    Ok((pairs.collect(), chunk.next.map(|next| range.clone().starting_at(next))))
                }
                Source::Versions(revisions) => store.kept_chunk(range, revisions, CHUNK).ok_or_else(|| {
                    CallError::ReadTooSlow("its kept versions were dropped while the client read it".into())
                }),
            },
        )?
    }

    /// Looks up the record of `key` at `revision` in the old versions kept for that key. Returns `None` if they do not
    /// cover that revision, and `Some(None)` if the key did not exist.
    pub fn version_at(&self, _: Fresh, key: &[u8], revision: u64) -> Result<Option<Option<Record>>, CallError> {
        match self.checked(|| Needs::read(KeyRange::key(key.to_vec())), |store| store.exact_record(key, revision))? {
            Some(Some(kept)) if self.withholds_version(key, kept.create_revision, &kept.value) => {
                Err(CallError::Withheld { oldest: self.node.revision() })
            }
            kept => Ok(kept),
        }
    }

    /// Finds an uncompacted revision at which `range` had the same contents as at `revision`, so that `range` can be
    /// read even if `revision` is compacted.
    async fn unchanged_until(&self, range: &KeyRange, revision: u64) -> Option<u64> {
        let mut search = self.node.store().search_forgotten(revision, range).ok()?;
        loop {
            if let Some(found) = search.step().ok()? {
                return Some(found);
            }
            yield_now().await;
        }
    }

    /// Finds the state of `range` at `revisions` in the old versions kept for each key. Returns `None` if those
    /// versions do not cover every key in `range`.
    async fn remember_versions(
        &self,
        range: &KeyRange,
        revisions: RangeInclusive<u64>,
        time_ms: u64,
    ) -> Result<Option<Remembered>, CallError> {
        let mut rest = Some(range.clone());
        while let Some(range) = rest {
            let Some((states, next)) = self.node.store().kept_chunk(&range, &revisions, CHUNK) else { return Ok(None) };
            for (key, state) in states {
                if matches!(state, PastState::Present(kept) if self.withholds_version(&key, kept.create_revision, &kept.value))
                {
                    return Err(CallError::Withheld { oldest: self.node.revision() });
                }
            }
            rest = next;
            yield_now().await;
        }
        Ok(Some(Remembered { revision: *revisions.start(), time_ms, source: Source::Versions(revisions) }))
    }
}
