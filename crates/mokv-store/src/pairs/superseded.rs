//! Keeps overwritten and deleted records for as long as an open read view can still see them. Each view *pins* the
//! revision that it reads.
//!
//! A record is visible from the revision that wrote it until the revision that replaced it. Each old record belongs to
//! the newest view that can see it. When that view is closed, the record is passed on to an older view that needs it,
//! or else freed.
//!
//! Closing a view therefore touches only that view's records, and each record moves at most once per view.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;

use crate::map::page::SharedPage;
use crate::map::removed_pages::RemovedPages;
use crate::record::Stored;
use crate::record::key::Key;
use crate::record::memory::{map_entry_bytes, vec_entry_bytes};

/// Data that no read view needs any more. The caller frees it after releasing the store lock.
pub(crate) type Collected = (Vec<Stored>, Vec<SharedPage>);

/// An old record and the revision that overwrote or deleted it.
pub(crate) struct SupersededRecord {
    superseded_at: u64,
    record: Stored,
}

impl SupersededRecord {
    /// Returns the record that was current at `revision`, if any. `versions` must be sorted by revision.
    pub(crate) fn at(versions: &[Self], revision: u64) -> Option<&Stored> {
        let next = versions.partition_point(|version| version.superseded_at <= revision);
        let record = &versions.get(next)?.record;
        (record.mod_revision() <= revision).then_some(record)
    }
}

/// Identifies one old version of a key.
struct Handle {
    key: Key,
    superseded_at: u64,
}

/// Estimated bookkeeping overhead per old version, in bytes. It covers the `SupersededRecord`, its `Handle` and a map entry.
const VERSION_BYTES: usize = vec_entry_bytes(size_of::<SupersededRecord>() + size_of::<Handle>())
    + map_entry_bytes(size_of::<Key>() + size_of::<Vec<SupersededRecord>>());

#[derive(Default)]
struct PinnedRevision {
    pins: usize,
    /// The old records that are kept for the read views at this revision. No newer view needs them.
    kept: Vec<Handle>,
}

/// Tracks the open read views, and the overwritten or deleted records that they still need.
///
/// Invariants:
///
/// - Each key's list of old versions is non-empty and sorted by revision.
/// - Each old version is referenced exactly once, from either `pinned` or `released`.
#[derive(Default)]
pub(crate) struct Superseded {
    versions: BTreeMap<Key, Vec<SupersededRecord>>,
    pinned: BTreeMap<u64, PinnedRevision>,
    /// Old records whose read views have been closed. [`Superseded::collect`] frees each record, unless another view
    /// still needs it.
    released: Vec<Vec<Handle>>,
    /// Pages removed by large range deletes, oldest delete first.
    removed: Vec<RemovedPages>,
    /// Removed pages that no read view needs any more. [`Superseded::collect`] returns them.
    unneeded: Vec<SharedPage>,
    memory_bytes: usize,
}

impl Superseded {
    /// Pins `revision`, which must be the current revision. Its records are kept until [`Superseded::release`] is
    /// called.
    pub(crate) fn pin(&mut self, revision: u64) {
        debug_assert!(self.pinned.keys().next_back() <= Some(&revision), "only the newest revision is pinned");
        self.pinned.entry(revision).or_default().pins += 1;
    }

    /// Releases one pin on `revision`. Call [`Superseded::collect`] afterwards to free the records that are no longer
    /// needed.
    pub(crate) fn release(&mut self, revision: u64) {
        let btree_map::Entry::Occupied(mut pinned) = self.pinned.entry(revision) else {
            unreachable!("released a revision that is not pinned");
        };
        pinned.get_mut().pins -= 1;
        if pinned.get().pins == 0 {
            self.released.push(pinned.remove().kept);
            for removed in self.removed.iter_mut().filter(|removed| removed.removed_at > revision) {
                let newest = self.pinned.range(..removed.removed_at).next_back().map(|(revision, _)| *revision);
                self.unneeded.extend(removed.pages.extract_if(.., |page| newest < Some(page.revision_min())));
            }
            self.removed.retain(|removed| !removed.pages.is_empty());
        }
    }

    /// Keeps a record that was overwritten or deleted at `revision`, if an open read view still needs it.
    pub(crate) fn keep(&mut self, record: Stored, revision: u64) {
        let Some(mut newest) = self.pinned.last_entry() else { return };
        if *newest.key() < record.mod_revision() {
            return;
        }
        let key = Key::new(record.key());
        newest.get_mut().kept.push(Handle { key: key.clone(), superseded_at: revision });
        self.memory_bytes += version_bytes(&key, &record);
        self.versions.entry(key).or_default().push(SupersededRecord { superseded_at: revision, record });
    }

    /// Keeps the pages that a range delete removed at `revision`, if a read view may need them.
    pub(crate) fn keep_pages(&mut self, mut pages: Vec<SharedPage>, revision: u64) {
        let Some((newest, _)) = self.pinned.last_key_value() else { return };
        pages.retain(|page| page.revision_min() <= *newest);
        if !pages.is_empty() {
            let removed = RemovedPages { removed_at: revision, pages };
            self.memory_bytes += removed.memory_bytes();
            self.removed.push(removed);
        }
    }

    /// Iterates over the pages that were removed after `revision`.
    pub(crate) fn removed_after(&self, revision: u64) -> impl Iterator<Item = &RemovedPages> {
        self.removed.iter().filter(move |removed| removed.removed_at > revision)
    }

    /// Cleans up after closed read views, checking at most `handles_max` old records per call.
    ///
    /// Returns the records that no view needs any more, or `None` if the cleanup is complete. The caller should drop
    /// the records after releasing the store lock.
    pub(crate) fn collect(&mut self, handles_max: usize) -> Option<Collected> {
        if !self.unneeded.is_empty() {
            self.memory_bytes -= self.unneeded.iter().map(|page| page.totals().bytes).sum::<usize>();
            return Some((Vec::new(), std::mem::take(&mut self.unneeded)));
        }
        let list = self.released.last_mut()?;
        let handles = list.split_off(list.len().saturating_sub(handles_max));
        if list.is_empty() {
            self.released.pop();
        }
        Some((handles.into_iter().filter_map(|handle| self.settle(handle)).collect(), Vec::new()))
    }

    /// Passes an old record on to the newest open read view that needs it. If no view needs the record, removes and
    /// returns it.
    fn settle(&mut self, handle: Handle) -> Option<Stored> {
        let btree_map::Entry::Occupied(mut versions) = self.versions.entry(handle.key.clone()) else {
            unreachable!("a handle refers to a record version that does not exist");
        };
        let place = versions.get().partition_point(|version| version.superseded_at < handle.superseded_at);
        let needed_from = versions.get()[place].record.mod_revision();
        if let Some((_, pinned)) = self.pinned.range_mut(needed_from..handle.superseded_at).next_back() {
            pinned.kept.push(handle);
            return None;
        }
        let record = versions.get_mut().remove(place).record;
        if versions.get().is_empty() {
            versions.remove();
        }
        self.memory_bytes -= version_bytes(&handle.key, &record);
        Some(record)
    }

    /// Returns the retained old versions of `key`, oldest first.
    pub(crate) fn of(&self, key: &[u8]) -> &[SupersededRecord] {
        self.versions.get(key).map_or(&[], Vec::as_slice)
    }

    /// Iterates over the retained old versions of each key within `bounds`.
    pub(crate) fn range(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> btree_map::Range<'_, Key, Vec<SupersededRecord>> {
        self.versions.range::<[u8], _>(bounds)
    }

    /// Returns the number of open read views across all revisions.
    pub(crate) fn pins(&self) -> usize {
        self.pinned.values().map(|pinned| pinned.pins).sum()
    }

    pub(crate) fn is_pinned(&self) -> bool {
        !self.pinned.is_empty()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Recomputes [`Superseded::memory_bytes`] from scratch and checks the invariants.
    #[cfg(test)]
    pub(crate) fn recount(&self) -> usize {
        let kept = self.pinned.values().map(|pinned| &pinned.kept);
        let handles = kept.chain(&self.released).flatten();
        let mut names: Vec<_> = handles.map(|handle| (handle.key.clone(), handle.superseded_at)).collect();
        names.sort();
        let versions = self.versions.iter().flat_map(|(key, versions)| versions.iter().map(move |v| (key, v)));
        assert!(versions.clone().map(|(key, v)| (key.clone(), v.superseded_at)).eq(names), "one handle per version");
        assert!(self.versions.values().all(|versions| !versions.is_empty()));
        versions
            .map(|(key, version)| version_bytes(key, &version.record))
            .chain(self.removed.iter().map(RemovedPages::memory_bytes))
            .chain(self.unneeded.iter().map(|page| page.totals().bytes))
            .sum()
    }
}

fn version_bytes(key: &Key, record: &Stored) -> usize {
    VERSION_BYTES + 2 * key.heap_bytes() + record.heap_bytes()
}
