//! Reconstructs the state of each key at each revision.
//!
//! Each key has a sorted list of its writes, so a lookup is a binary search.
//!
//! The lists may be incomplete if the nodes' commits were not recorded. For example, a write that timed out may have
//! been applied without any client noticing. A [`View`] reports whether such a write could have changed the key.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

use super::ledger::{Ledger, pairs};
use super::real_time::Floor;
use super::violation::{Fact, Violation};
use crate::answer::Answer;
use crate::calls::{Calls, Special};
use crate::op::{Op, Set};

/// A put or delete of one key at one revision.
pub(super) struct Touch<'a> {
    pub(super) revision: u64,
    /// The value that was written, or `None` if the key was deleted.
    pub(super) written: Option<Written<'a>>,
}

/// A key's value and version information after a put.
#[derive(Clone)]
pub(super) struct Written<'a> {
    pub(super) value: Cow<'a, str>,
    /// The key's create revision and version, if known. They are computed from earlier writes or taken from a response.
    pub(super) versions: Option<Versions>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Versions {
    pub(super) create_revision: u64,
    pub(super) version: u64,
}

/// The known state of a key at one revision.
pub(super) struct View<'t, 'a> {
    /// The last known write to the key.
    pub(super) last: Option<&'t Touch<'a>>,
    /// Whether the key may have been set since its last known write, for example by a request that timed out.
    pub(super) may_put: bool,
    /// Whether the key may have been deleted since its last known write, for example by a request that timed out.
    pub(super) may_delete: bool,
    /// Whether checks must skip this key, because the history doesn't show all of its changes.
    pub(super) is_open: bool,
    /// Upper bound on the number of unobserved writes to the key since its last known write.
    gaps: u64,
}

/// The reconstructed write history of every key.
pub(super) struct Timeline<'a> {
    pub(super) keys: BTreeMap<&'a str, Vec<Touch<'a>>>,
    /// Whether the history includes the writes that the nodes committed. If so, every write is known.
    pub(super) complete: bool,
    gaps: Vec<u64>,
    loose: BTreeMap<&'a str, Loose>,
    /// Keys to skip because they can change unobserved, for example by expiring. Empty if the history records every
    /// write that the nodes applied.
    open: Special<'a>,
}

/// Tracks how early a key could have been changed by unconfirmed writes, such as requests that timed out.
#[derive(Default)]
struct Loose {
    /// Exclusive lower bound on the revision at which an unconfirmed write may have set the key. `None` if there is no
    /// such write.
    put: Option<u64>,
    /// Exclusive lower bound on the revision at which an unconfirmed write may have deleted the key. `None` if there is
    /// no such write.
    delete: Option<u64>,
}

/// A key's create revision and version after a write, taken from the first response that reported them.
struct Witness {
    call: u64,
    revision: u64,
    versions: Versions,
}

impl<'a> Timeline<'a> {
    pub(super) fn of(
        calls: &Calls<'a>,
        floors: &[Floor],
        ledger: &Ledger<'a>,
        gaps: Vec<u64>,
    ) -> Result<Self, Violation> {
        let mut loose: BTreeMap<&str, Loose> = BTreeMap::new();
        let mut witnesses = BTreeMap::new();
        if !gaps.is_empty() {
            for place in ledger.loose(calls) {
                let (puts, deletes) = calls.list[place].may_change();
                let lower = |known: &mut Option<u64>| {
                    let floor = floors[place].revision;
                    *known = Some(known.map_or(floor, |known| known.min(floor)));
                };
                puts.iter().for_each(|key| lower(&mut loose.entry(key).or_default().put));
                deletes.iter().for_each(|key| lower(&mut loose.entry(key).or_default().delete));
            }
            witnesses = self::witnesses(calls);
        }
        let complete = ledger.complete;
        let open = if complete { Special::default() } else { calls.special.clone() };
        let mut timeline = Self { keys: BTreeMap::new(), complete, gaps, loose, open };
        for (&revision, write) in &ledger.writes {
            for (&key, value) in &write.changes {
                if timeline.is_open(key) {
                    continue;
                }
                let witness = witnesses.get(&(revision, key));
                timeline.touch(key, revision, value.clone(), witness)?;
            }
        }
        Ok(timeline)
    }

    /// Returns the known state of `key` at `revision`.
    pub(super) fn view(&self, key: &str, revision: u64) -> View<'_, 'a> {
        let last = self.keys.get(key).and_then(|touches| {
            let later = touches.partition_point(|touch| touch.revision <= revision);
            touches[..later].last()
        });
        let after = last.map_or(0, |touch| touch.revision);
        let is_open = self.is_open(key);
        let mut view = View { last, may_put: false, may_delete: false, is_open, gaps: 0 };
        if let Some(loose) = self.loose.get(key) {
            let any = |floor: Option<u64>| floor.is_some_and(|floor| self.gaps_between(after.max(floor), revision) > 0);
            (view.may_put, view.may_delete) = (any(loose.put), any(loose.delete));
            view.gaps = self.gaps_between(after, revision);
        }
        view
    }

    /// Returns `true` if checks must skip `key`, because the history doesn't show all of its changes.
    pub(super) fn is_open(&self, key: &str) -> bool {
        self.open.has(key)
    }

    /// Iterates over all keys with at least one known write, starting at `first`.
    pub(super) fn keys_from(&self, first: &str) -> impl DoubleEndedIterator<Item = &'a str> {
        let bounds = (Bound::Included(first), Bound::Unbounded);
        self.keys.range::<str, _>(bounds).map(|(key, _)| *key)
    }

    /// Counts the revisions in `(after, upto]` that have no known write.
    fn gaps_between(&self, after: u64, upto: u64) -> u64 {
        let below = |revision: u64| self.gaps.partition_point(|gap| *gap <= revision);
        below(upto).saturating_sub(below(after)) as u64
    }

    fn touch(
        &mut self,
        key: &'a str,
        revision: u64,
        value: Option<Cow<'a, str>>,
        witness: Option<&Witness>,
    ) -> Result<(), Violation> {
        let written = match value {
            None => None,
            Some(value) => {
                // This subtraction cannot underflow, because no write has revision 0.
                let before = self.view(key, revision - 1);
                let certain = before.next_versions(revision);
                if let (None, Some(witness)) = (certain, witness) {
                    self.check_witness(key, revision, &before, witness)?;
                }
                Some(Written { value, versions: certain.or(witness.map(|witness| witness.versions)) })
            }
        };
        self.keys.entry(key).or_default().push(Touch { revision, written });
        Ok(())
    }

    /// Checks that the create revision and version in a response are within the possible range.
    ///
    /// The exact numbers can be unknown. For example, a key is at version 3, one write times out, and the next
    /// succeeds. The version is now 5 if the timed-out write was applied, and 4 if it was lost.
    fn check_witness(
        &self,
        key: &str,
        revision: u64,
        before: &View<'_, '_>,
        witness: &Witness,
    ) -> Result<(), Violation> {
        let Versions { create_revision, version } = witness.versions;
        let wrong = |fact, expected: String, found: u64| {
            let (call, key, found) = (witness.call, key.to_owned(), found.to_string());
            Err(Violation::Mismatch { call, revision: witness.revision, key, fact, expected, found })
        };
        let after = before.last.map_or(0, |touch| touch.revision);
        if create_revision > after {
            // According to the response, the key was created after its last known write. The key must therefore have
            // been missing or deleted first.
            let absent = before.written().is_none() || before.may_delete;
            // An earlier write may have created the key unnoticed, for example after timing out. Check whether such a
            // write could have been applied at `create_revision`.
            let loose = self.loose.get(key).and_then(|loose| loose.put);
            let by_loose = loose.is_some_and(|floor| create_revision > floor)
                && create_revision < revision
                && self.gaps.binary_search(&create_revision).is_ok();
            if !absent || !(create_revision == revision || by_loose) {
                return wrong(
                    Fact::CreateRevision,
                    "a revision at which the key could have been created".into(),
                    create_revision,
                );
            }
            // Compute the lowest and highest version that the key can have after this write.
            let (least, most) = match create_revision == revision {
                true => (1, 1),
                // The key was created earlier (version 1) and is now written again, so its version is at least 2. The
                // version is highest if every unidentified write in between also updated this key.
                false => (2, 1 + self.gaps_between(create_revision - 1, revision)),
            };
            if version < least || version > most {
                return wrong(Fact::Version, format!("from {least} to {most}"), version);
            }
            return Ok(());
        }
        let Some(written) = before.written() else {
            return wrong(Fact::CreateRevision, format!("more than {after}"), create_revision);
        };
        let Some(known) = written.versions else { return Ok(()) };
        if create_revision != known.create_revision {
            return wrong(
                Fact::CreateRevision,
                format!("{} or more than {after}", known.create_revision),
                create_revision,
            );
        }
        let least = known.version + 1;
        let most = if before.may_put { least + before.gaps } else { least };
        if version < least || version > most {
            return wrong(Fact::Version, format!("from {least} to {most}"), version);
        }
        Ok(())
    }
}

impl<'a> View<'_, 'a> {
    /// Returns the key's value after its last known write, or `None` if it was deleted or never written.
    pub(super) fn written(&self) -> Option<&Written<'a>> {
        self.last.and_then(|touch| touch.written.as_ref())
    }

    /// Returns `true` if the key is definitely unchanged since its last known write.
    pub(super) fn is_certain(&self) -> bool {
        !self.may_put && !self.may_delete && !self.is_open
    }

    /// Returns `true` if the key might not exist at this revision.
    pub(super) fn may_be_absent(&self) -> bool {
        self.written().is_none() || self.may_delete || self.is_open
    }

    /// Returns `true` if the key might exist at this revision.
    pub(super) fn may_be_present(&self) -> bool {
        self.written().is_some() || self.may_put || self.is_open
    }

    /// Returns the create revision and version that a put at `revision` would produce, or `None` if they are uncertain.
    fn next_versions(&self, revision: u64) -> Option<Versions> {
        if !self.is_certain() {
            return None;
        }
        match self.written() {
            None => Some(Versions { create_revision: revision, version: 1 }),
            Some(written) => written.versions.map(|old| Versions { version: old.version + 1, ..old }),
        }
    }
}

/// Collects the version information that responses report for each write, indexed by revision and key.
fn witnesses<'a>(calls: &Calls<'a>) -> BTreeMap<(u64, &'a str), Witness> {
    let mut witnesses = BTreeMap::new();
    for call in &calls.list {
        let Some(answered) = call.answered() else { continue };
        let mut tell = |key: &'a str, at, create_revision, version| {
            let versions = Versions { create_revision, version };
            let witness = Witness { call: call.id, revision: answered.revision.unwrap_or(at), versions };
            witnesses.entry((at, key)).or_insert(witness);
        };
        if let (Op::Set(Set { key, .. }), Answer::Set { revision, create_revision, version, .. }) =
            (call.op, answered.answer)
        {
            tell(key, *revision, *create_revision, *version);
        }
        for pair in pairs(answered.answer) {
            tell(&pair.key, pair.mod_revision, pair.create_revision, pair.version);
        }
    }
    witnesses
}
