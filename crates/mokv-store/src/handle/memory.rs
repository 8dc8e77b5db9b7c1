//! Returns the store's memory to the allocator.

use std::iter;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;

use crate::Store;
use crate::map::record_map::RecordMap;
use crate::pairs::Pairs;
use crate::state::garbage_bytes;

/// Proof that the store had its records at some moment. See [`Store::has_kept_records`].
#[derive(Debug, Clone, Copy)]
pub struct RecordsSeen(u64);

impl Store {
    /// Moves the records to new allocations, which changes no data. Each step of the iterator locks the store for about a
    /// millisecond.
    ///
    /// A single old record keeps a whole page of the allocator in use. The allocator fills one page after the other with
    /// the copies, so the other pages become free.
    pub fn defragment(&self) -> impl Iterator<Item = ()> + use<> {
        let maps: [fn(&mut Pairs) -> &mut RecordMap; 2] = [Pairs::live_mut, |pairs| pairs.versions.records_mut()];
        let store = self.clone();
        maps.into_iter().flat_map(move |map| {
            let (store, mut next) = (store.clone(), Some(Bytes::new()));
            iter::from_fn(move || {
                next = map(&mut store.shared.write().pairs).reallocate_from(next.as_ref()?);
                Some(())
            })
        })
    }

    /// Frees the keys, their versions and the history, so that a snapshot can be loaded in their place. Until
    /// [`Store::replace`], the store takes no entry and no checkpoint, and reads must check [`Store::has_kept_records`].
    pub fn unload(&self) {
        let _applying = self.shared.applying();
        let mut state = self.shared.write();
        self.shared.unloads.fetch_or(1, SeqCst);
        let empty = state.pairs.without_records();
        let garbage = state.replace_pairs(empty);
        drop(state);
        self.shared.free(garbage_bytes(&garbage), garbage);
    }

    /// Returns whether the store has its records now.
    pub(super) fn is_loaded(&self) -> bool {
        self.has_kept_records(self.records_seen())
    }

    /// Returns the value that a read passes to [`Store::has_kept_records`] when it ends.
    pub fn records_seen(&self) -> RecordsSeen {
        RecordsSeen(self.shared.unloads.load(SeqCst) & !1)
    }

    /// Returns whether the store has had its records ever since `seen`. If not, what was read meanwhile is invalid.
    pub fn has_kept_records(&self, seen: RecordsSeen) -> bool {
        self.shared.unloads.load(SeqCst) == seen.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterTime, Loader, Position, command};

    fn filled() -> Store {
        let store = Store::with_history(0);
        let commands: Vec<_> = (0..500).map(|n| command::set(format!("key/{n}"), vec![1; 10_000])).collect();
        store.apply(Position { term: 1, index: 1 }, ClusterTime::default(), &commands).expect("known commands");
        store
    }

    #[test]
    fn defragmenting_moves_each_record_that_no_reader_holds_and_changes_no_data() {
        let store = filled();
        let all = || (0..499).map(|n| store.get(format!("key/{n}").as_bytes()).record.expect("a record"));
        let addresses = || all().map(|record| record.value.as_ptr()).collect::<Vec<_>>();
        let (before, held) = (addresses(), all().next().expect("a record"));
        assert!(store.defragment().count() > 4, "5 MB should take several steps");
        let stayed = before.into_iter().zip(addresses()).filter(|(before, after)| before == after);
        assert_eq!(stayed.map(|(address, _)| address).collect::<Vec<_>>(), [held.value.as_ptr()]);
        assert!(all().zip(1..).all(|(record, revision)| record.mod_revision == revision && record.value == held.value));
    }

    #[test]
    fn a_read_that_overlaps_the_time_without_records_is_invalid() {
        let store = filled();
        let (before, view) = (store.records_seen(), store.pin());
        assert!(store.has_kept_records(before));
        store.unload();
        let meanwhile = store.records_seen();
        assert!(!store.has_kept_records(meanwhile) && store.checkpoint().is_none());
        assert!(view.get(b"key/7").is_some(), "an open view keeps its records");
        drop(view);
        assert!(store.stats().memory_bytes < 10_000);

        let empty = Store::new();
        empty.apply_blank(Position { term: 1, index: 2 });
        let head = empty.checkpoint().expect("a checkpoint").head("cluster");
        store.replace(Loader::new(head).and_then(Loader::finish).expect("a snapshot"));
        let kept = [before, meanwhile, store.records_seen()].map(|seen| store.has_kept_records(seen));
        assert_eq!(kept, [false, false, true]);
    }
}
