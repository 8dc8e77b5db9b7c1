//! Compares counts, old reads and resumed watches with a plain model. There are enough keys to split pages and their
//! groups, and enough changes to fill several groups of the history's segments.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

const KEYS: u16 = 600;

/// A change in the model: its revision, its key, and the new value or `None` for a deletion.
type Event = (u64, Bytes, Option<Bytes>);

/// Reads all changes in `range` after a revision, the way that a watcher does.
pub(super) fn resume(store: &Store, after: u64, range: &KeyRange, limit: ChunkLimit) -> Vec<Event> {
    let (mut cursor, mut events) = (Cursor::after(after), Vec::new());
    loop {
        let chunk = store.changes(cursor, range, limit).expect("the revision should be in the history");
        cursor = if chunk.changes.is_empty() { store.skip_unrelated(chunk.next, range) } else { chunk.next };
        events.extend(chunk.changes.into_iter().map(|one| (one.revision, one.key, one.new.map(|new| new.value))));
        if chunk.is_end {
            return events;
        }
    }
}

fn key(number: u16) -> Bytes {
    format!("{number:03}").into()
}

fn range((first, keys): (u16, u16)) -> KeyRange {
    KeyRange::all().starting_at(key(first)).ending_before(key((first + keys).min(KEYS)))
}

#[derive(Debug, Clone)]
enum Write {
    /// Sets some adjacent keys in one transaction.
    Set(u16, u16),
    Delete(u16, u16),
}

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let write = prop_oneof![
        20 => (0..KEYS, 1..20_u16).prop_map(|(first, keys)| Write::Set(first, keys)),
        10 => (0..KEYS).prop_map(|first| Write::Delete(first, 1)),
        1 => (0..KEYS, 2..200_u16).prop_map(|(first, keys)| Write::Delete(first, keys)),
    ];
    vec(write, 1..300)
}

#[derive(Default)]
struct Model {
    events: Vec<Event>,
    live: BTreeMap<Bytes, Bytes>,
}

impl Model {
    fn apply(&mut self, log: &mut Log, write: &Write) {
        let revision = log.store.revision() + 1;
        match *write {
            Write::Set(first, keys) => {
                let (keys, value) = ((first..KEYS).take(keys.into()).map(key), Bytes::from(revision.to_string()));
                let set = |key| internal::Set { key, value: value.clone(), ..Default::default() };
                let then = keys.clone().map(|key| internal::TxnOp { op: Some(internal::txn_op::Op::Set(set(key))) });
                log.one(command::of(Op::Txn(internal::Txn { then: then.collect(), ..Default::default() })));
                self.events.extend(keys.clone().map(|key| (revision, key, Some(value.clone()))));
                self.live.extend(keys.map(|key| (key, value.clone())));
            }
            Write::Delete(first, keys) => {
                let range = range((first, keys));
                let (start, end) = range.to_bounds();
                log.one(command::of(Op::DeleteRange(internal::DeleteRange { start, end, ..Default::default() })));
                let deleted = self.live.extract_if(.., |key, _| range.contains(key));
                self.events.extend(deleted.map(|(key, _)| (revision, key, None)));
            }
        }
    }

    fn pairs_at(&self, revision: u64, range: &KeyRange) -> BTreeMap<Bytes, Bytes> {
        let events = self.events.iter().filter(|(at, key, _)| *at <= revision && range.contains(key));
        let last: BTreeMap<_, _> = events.map(|(_, key, value)| (key.clone(), value.clone())).collect();
        last.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }

    fn check_view(&self, view: &View, range: &KeyRange, limit: ChunkLimit) {
        let expected = self.pairs_at(view.revision(), range);
        let pairs = scan_all(|range| view.scan(range, limit), range.clone());
        assert!(pairs.iter().map(|pair| (&pair.key, &pair.value)).eq(&expected), "{view:?} {range:?}");
        let (mut count, mut rest) = (0, Some(range.clone()));
        while let Some(range) = rest {
            let (counted, next) = view.count(&range, limit);
            (count, rest) = (count + counted, next.map(|next| range.starting_at(next)));
        }
        assert_eq!(count, expected.len() as u64, "{view:?} {range:?}");
    }

    /// Checks every way to read `range` at `revision`, and the changes after it.
    fn check(&self, store: &Store, revision: u64, range: &KeyRange, limit: ChunkLimit) {
        let view = store.view(revision).expect("the revision should be in the history");
        self.check_view(&view, range, limit);
        let expected = self.pairs_at(view.revision(), range);
        for key in (0..KEYS).map(key).filter(|key| range.contains(key)).take(20) {
            let record = view.get(&key);
            assert_eq!(record.as_ref().map(|record| &record.value), expected.get(&key));
            assert!(store.trace(&key, view.revision()).is_none_or(|traced| traced == record), "{key:?} in {view:?}");
        }
        let later = self.events.iter().filter(|(at, key, _)| *at > revision && range.contains(key));
        assert_eq!(resume(store, revision, range, limit), later.cloned().collect::<Vec<_>>());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn counts_old_reads_and_resumed_watches_match_the_model(
        history_bytes in 20_000..200_000_u64,
        rounds in vec((writes(), vec((any::<Index>(), (0..KEYS, prop_oneof![1..3_u16, 1..KEYS])), 1..8)), 1..5),
        entries_max in 1..50_usize,
    ) {
        let mut log = Log { store: Store::with_history(history_bytes), ..Log::new() };
        let (mut model, mut views) = (Model::default(), Vec::new());
        let limit = ChunkLimit { entries_max, ..ChunkLimit::default() };
        for (writes, reads) in rounds {
            writes.iter().for_each(|write| model.apply(&mut log, write));
            views.iter().for_each(|(view, range)| model.check_view(view, range, limit));
            let oldest = log.store.history().oldest;
            for (revision, keys) in reads {
                let revision = oldest + revision.index((log.store.revision() - oldest + 1) as usize) as u64;
                model.check(&log.store, revision, &range(keys), limit);
                views.push((log.store.view(revision).expect("the revision should be in the history"), range(keys)));
            }
        }
    }
}
