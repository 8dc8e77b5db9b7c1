//! The contents of a cache, and the check that they are fresh enough for a read. This module performs no I/O.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use crate::pair::{GetResult, Pair};
use crate::watch::{Changes, WatchItem};

/// Maximum number of keys in [`Contents::ahead`]. Above it, all reads go to a server until the watch has caught up.
const AHEAD_MAX: usize = 1024;

/// Maximum length of [`Contents::proofs`]. If the queue is full, a new entry replaces the last one.
const PROOFS_MAX: usize = 16;

/// The keys under a prefix as of one revision.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pairs: BTreeMap<String, Pair>,
    revision: u64,
    /// `pairs` include every write that was acknowledged before this time.
    fresh_at: Option<Instant>,
    /// Linearizable reads whose revision the watch has not reached yet, each with the time at which it began.
    proofs: VecDeque<(Instant, u64)>,
    /// Results of server reads that are newer than `pairs`. They are kept so that no later read returns an older value.
    ahead: BTreeMap<String, GetResult>,
    /// The cache answers nothing below this revision.
    floor: u64,
}

impl Contents {
    /// Returns whether the contents include `revision` and all writes that were acknowledged before `oldest`.
    fn is_usable(&self, revision: u64, oldest: Option<Instant>) -> bool {
        self.revision >= revision.max(self.floor) && self.fresh_at.is_some() && self.fresh_at >= oldest
    }

    /// Looks up `key`. Returns `None` unless the contents are usable.
    pub(super) fn get(&self, key: &str, revision: u64, oldest: Option<Instant>) -> Option<Option<Pair>> {
        self.is_usable(revision, oldest).then(|| match self.ahead.get(key) {
            Some(found) => found.pair.clone(),
            None => self.pairs.get(key).cloned(),
        })
    }

    /// Returns all pairs, or `None` if the contents are too old or a server has already returned a newer value.
    pub(super) fn list(&self, revision: u64, oldest: Option<Instant>) -> Option<Vec<Pair>> {
        (self.is_usable(revision, oldest) && self.ahead.is_empty()).then(|| self.pairs.values().cloned().collect())
    }

    /// Applies what the watch has delivered, which is everything up to `revision`.
    pub(super) fn follow(&mut self, items: impl IntoIterator<Item = WatchItem>, revision: u64) {
        for item in items {
            match item {
                WatchItem::Listed { revision, pairs, .. } => self.replace(pairs, revision),
                WatchItem::Changes(Changes { revision, .. }) if revision <= self.revision => {}
                WatchItem::Changes(Changes { events, .. }) => {
                    for event in events.into_iter().filter(|event| !event.key.is_empty()) {
                        match event.pair {
                            Some(pair) => self.pairs.insert(event.key, pair),
                            None => self.pairs.remove(&event.key),
                        };
                    }
                }
            }
        }
        self.reach(revision);
    }

    /// Replaces the pairs with a listing at `revision`, unless the contents are newer.
    pub(super) fn replace(&mut self, pairs: Vec<Pair>, revision: u64) {
        if revision >= self.revision {
            let named = pairs.into_iter().filter(|pair| !pair.key.is_empty());
            self.pairs = named.map(|pair| (pair.key.clone(), pair)).collect();
            self.reach(revision);
        }
    }

    /// Records that a linearizable read, which started at `began`, saw the cluster at `revision`.
    pub(super) fn prove(&mut self, began: Instant, revision: u64) {
        if self.proofs.len() == PROOFS_MAX {
            self.proofs.pop_back();
        }
        self.proofs.push_back((began, revision));
        self.reach(self.revision);
    }

    /// Stores a server's response for `key` until the watch reaches that response's revision.
    pub(super) fn remember(&mut self, key: &str, found: &GetResult) {
        let known = self.ahead.get(key).map_or(self.revision, |known| known.revision);
        if found.revision <= known {
            return;
        }
        match self.ahead.len() < AHEAD_MAX {
            true => drop(self.ahead.insert(key.to_owned(), found.clone())),
            false => self.floor = self.floor.max(found.revision),
        }
    }

    fn reach(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        self.ahead.retain(|_, found| found.revision > self.revision);
        let reached = self.proofs.iter().filter(|(_, proven)| *proven <= self.revision);
        self.fresh_at = reached.map(|(began, _)| *began).max().max(self.fresh_at);
        self.proofs.retain(|(_, proven)| *proven > self.revision);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::watch::Event;

    fn set(revision: u64, value: &'static str) -> WatchItem {
        let event = Event { key: "k".into(), pair: Some(Pair::new("k", value)), previous: None };
        WatchItem::Changes(Changes { revision, events: vec![event] })
    }

    #[test]
    fn contents_are_only_as_fresh_as_the_last_proof_that_the_watch_has_reached() {
        let (mut contents, start) = (Contents::default(), Instant::now());
        let at = |seconds| Some(start + Duration::from_secs(seconds));
        contents.replace(Vec::new(), 5);
        assert_eq!(contents.get("k", 0, None), None, "nothing is proven yet");
        contents.prove(start, 5);
        contents.prove(start + Duration::from_secs(1), 7);
        contents.follow([], 6);
        assert_eq!([contents.get("k", 0, at(0)), contents.get("k", 0, at(1))], [Some(None), None]);
        contents.follow([set(7, "new")], 7);
        assert_eq!(contents.get("k", 7, at(1)), Some(Some(Pair::new("k", "new"))));
        assert_eq!(contents.get("k", 8, at(1)), None, "the program's own write is missing");
    }

    #[test]
    fn a_key_never_goes_back_in_time() {
        let mut contents = Contents::default();
        let value = |contents: &Contents| contents.get("k", 0, None).map(|pair| pair.expect("the key").value);
        let found = |revision| GetResult { pair: Some(Pair::new("k", "asked")), revision, ..GetResult::default() };
        contents.prove(Instant::now(), 0);
        contents.remember("k", &found(3));
        contents.follow([set(1, "old")], 2);
        assert_eq!((value(&contents), contents.list(0, None)), (Some("asked".into()), None));
        contents.replace(vec![Pair::new("k", "listed")], 5);
        contents.follow([set(3, "asked")], 4);
        assert_eq!(value(&contents), Some("listed".into()));

        (0..AHEAD_MAX).for_each(|number| contents.remember(&number.to_string(), &found(6)));
        contents.remember("k", &found(6));
        assert_eq!(value(&contents), None);
    }
}
