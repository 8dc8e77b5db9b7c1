//! Checks the expiry of keys and leases. This requires a history with commit events.
//!
//! The rules are:
//!
//! - A key's last write determines its lease or TTL.
//! - A key's TTL counts from the start of the call that set it.
//! - A lease's TTL counts from the start of each acknowledged grant or keep-alive.
//! - Nothing may expire until its TTL has elapsed on the fastest node clock. A catch-up counts towards the TTLs of
//!   keys, but not of leases.
//! - All keys of an expired lease must be deleted in the same revision.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::Ledger;
use super::timeline::Timeline;
use super::violation::{Violation, describe};
use crate::answer::Answer;
use crate::calls::{Call, Calls, Changes};
use crate::history::{Event, History};
use crate::op::{Op, Set};

/// The expiry settings of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Life {
    /// ID of the lease that the key is attached to, or 0 if there is none.
    lease: u64,
    /// The key's own TTL, if it has one.
    ttl: Option<Ttl>,
    /// Whether the key's TTL and lease are unknown. Both are taken from the request that wrote the key, and the checker
    /// can't always identify that request.
    is_open: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ttl {
    call: u64,
    /// Start time of the call.
    from: u64,
    /// The earliest time at which the key may expire: the start of the call plus the TTL.
    until: u64,
}

/// The expiry settings of every write, indexed by key and revision.
pub(super) struct Lives<'a> {
    by_write: BTreeMap<(&'a str, u64), Life>,
}

/// A guarantee that a lease stays alive until a given time. Each successful grant or keep-alive creates one.
struct Promise {
    call: u64,
    /// Start time of the grant or keep-alive call.
    from: u64,
    /// Return time of the grant or keep-alive call.
    answered: u64,
    until: u64,
    is_grant: bool,
}

/// An event in which keys or leases expired. Several nodes may report the same event, and `at` is the time of the
/// earliest report.
struct Expiry<'h> {
    at: u64,
    revision: u64,
    keys: &'h [String],
    leases: &'h [u64],
}

impl<'a> Lives<'a> {
    /// Determines the TTL and lease that each key has after each known write.
    pub(super) fn of(calls: &Calls<'a>, ledger: &Ledger<'a>, timeline: &Timeline<'a>) -> Self {
        let mut lives = Self { by_write: BTreeMap::new() };
        for (&revision, write) in &ledger.writes {
            let call = write.call.map(|place| &calls.list[place]);
            for (key, value) in write.changes.iter().filter_map(|(key, value)| Some((*key, value.as_deref()?))) {
                let view = timeline.view(key, revision - 1);
                let before = view.written().and(view.last).map(|touch| lives.life(key, touch.revision));
                let life = match call {
                    Some(call) if !write.is_guess => life_by(calls, call, key, value, before),
                    _ => Life { is_open: true, ..Life::default() },
                };
                if life != Life::default() {
                    lives.by_write.insert((key, revision), life);
                }
            }
        }
        lives
    }

    /// Returns the ID of the lease that `key` was attached to at revision `written`, or 0 for no lease. Returns `None`
    /// if the history doesn't reveal the lease.
    pub(super) fn lease(&self, key: &str, written: u64) -> Option<u64> {
        let life = self.life(key, written);
        (!life.is_open).then_some(life.lease)
    }

    /// Returns the keys attached to `lease` at `revision`, or `None` if they cannot be determined.
    pub(super) fn keys_of(&self, timeline: &Timeline<'a>, lease: u64, revision: u64) -> Option<Vec<&'a str>> {
        let mut keys = Vec::new();
        for key in timeline.keys_from("") {
            let view = timeline.view(key, revision);
            if let Some(touch) = view.written().and(view.last)
                && self.lease(key, touch.revision)? == lease
            {
                keys.push(key);
            }
        }
        Some(keys)
    }

    fn life(&self, key: &str, written: u64) -> Life {
        self.by_write.get(&(key, written)).copied().unwrap_or_default()
    }
}

/// Returns the expiry settings of `key` after `call` wrote `value` to it. `before` holds the previous settings.
fn life_by(calls: &Calls<'_>, call: &Call<'_>, key: &str, value: &str, before: Option<Life>) -> Life {
    let ttl = |milliseconds: u64| {
        let until = call.at + calls.clocks.least(milliseconds);
        (milliseconds > 0).then_some(Ttl { call: call.id, from: call.at, until })
    };
    if let Op::Increment { ttl_ms, .. } = call.op {
        return before.unwrap_or(Life { ttl: ttl(*ttl_ms), ..Life::default() });
    }
    let is_it = |set: &&Set| set.key == key && (set.keep_value || set.value == value);
    match call.sets().into_iter().find(is_it) {
        Some(set) if set.keep_ttl => before.unwrap_or_default(),
        Some(set) => Life { lease: set.lease, ttl: ttl(set.ttl_ms), is_open: false },
        None => Life::default(),
    }
}

/// Checks all expiry events and all responses to lease operations.
pub(super) fn check(
    history: &History,
    calls: &Calls<'_>,
    timeline: &Timeline<'_>,
    lives: &Lives<'_>,
) -> Result<(), Violation> {
    let promises = promises(calls);
    let expiries = expiries(history);
    let catch_ups = history.events.iter().filter_map(|event| match event {
        Event::CatchUp { at, by_ms } => Some((*at, calls.clocks.most(*by_ms))),
        _ => None,
    });
    let catch_ups: Vec<(u64, u64)> = catch_ups.collect();
    for expiry in &expiries {
        check_keys(expiry, timeline, lives, &catch_ups)?;
        for lease in expiry.leases {
            check_lease(expiry, *lease, &promises)?;
        }
    }
    for call in &calls.list {
        check_life_of_lease(call, calls, &expiries, &promises)?;
    }
    Ok(())
}

/// Checks that an expiry deleted the right keys. It must delete all keys of the expired leases. Any other key that it
/// deletes must have reached the end of its own TTL. `catch_ups` has the time and the length of each catch-up.
fn check_keys(
    expiry: &Expiry<'_>,
    timeline: &Timeline<'_>,
    lives: &Lives<'_>,
    catch_ups: &[(u64, u64)],
) -> Result<(), Violation> {
    let Expiry { at, revision, keys, leases } = *expiry;
    // Find the store's revision just before the expiry. The expiry incremented the revision only if it deleted keys.
    let before = if keys.is_empty() { revision } else { revision - 1 };
    let mut expected: BTreeSet<&str> = BTreeSet::new();
    for lease in leases {
        let Some(keys) = lives.keys_of(timeline, *lease, before) else { return Ok(()) };
        expected.extend(keys);
    }
    for key in keys {
        let view = timeline.view(key, before);
        let Some(touch) = view.last.filter(|touch| touch.written.is_some()) else { continue };
        let Life { ttl, is_open, .. } = lives.life(key, touch.revision);
        if is_open {
            expected.insert(key);
        }
        if let Some(Ttl { call, from, until }) = ttl {
            let skipped = catch_ups.iter().filter(|(when, _)| (from..=at).contains(when)).map(|(_, length)| *length);
            let until = skipped.fold(until, u64::saturating_sub);
            if until > at {
                return Err(Violation::KeyEndsEarly { key: key.clone(), revision, call, at, until });
            }
            expected.insert(key);
        }
    }
    let found: BTreeSet<&str> = keys.iter().map(String::as_str).collect();
    if expected != found {
        let gone = |keys: BTreeSet<&str>| describe(&keys.into_iter().map(|key| (key, None)).collect::<Changes<'_>>());
        return Err(Violation::WrongExpiry { revision, expected: gone(expected), found: gone(found) });
    }
    Ok(())
}

fn check_lease(expiry: &Expiry<'_>, lease: u64, promises: &BTreeMap<u64, Vec<Promise>>) -> Result<(), Violation> {
    let promises = promises.get(&lease).map_or(&[][..], Vec::as_slice);
    // Lease IDs can be reused. For example, lease 5 expires, and a client then creates a new lease 5. Ignore grants and
    // keep-alives for the new lease when checking the old lease's expiry.
    let is_of_another = |promise: &Promise| promise.from > expiry.at && grants(promises) > 1;
    let is_broken = |promise: &&Promise| promise.until > expiry.at && !is_of_another(promise);
    match promises.iter().find(is_broken) {
        Some(Promise { call, until, .. }) => {
            let (revision, at) = (expiry.revision, expiry.at);
            Err(Violation::LeaseEndsEarly { lease, revision, call: *call, at, until: *until })
        }
        None => Ok(()),
    }
}

/// Checks that a response correctly reports whether a lease exists. A live lease must be found. An expired or revoked
/// lease must not be found.
fn check_life_of_lease(
    call: &Call<'_>,
    calls: &Calls<'_>,
    expiries: &[Expiry<'_>],
    promises: &BTreeMap<u64, Vec<Promise>>,
) -> Result<(), Violation> {
    let (Some(answered), Some(returned)) = (call.answered(), call.returned) else { return Ok(()) };
    let (Op::KeepAlive { lease } | Op::GetLease { lease } | Op::RevokeLease { lease }) = call.op else { return Ok(()) };
    let promises = promises.get(lease).map_or(&[][..], Vec::as_slice);
    let revocations =
        || calls.list.iter().filter(|other| matches!(other.op, Op::RevokeLease { lease: of } if of == lease));
    if *answered.answer == Answer::NoLease {
        let is_revoked = revocations().any(|other| other.id != call.id && other.at <= returned);
        let holds = |promise: &&Promise| promise.answered < call.at && promise.until > returned;
        return match promises.iter().find(holds).filter(|_| !is_revoked) {
            Some(promise) => Err(Violation::LeaseMissing { call: call.id, lease: *lease, by: promise.call }),
            None => Ok(()),
        };
    }
    let expired = expiries.iter().filter(|expiry| expiry.leases.contains(lease)).map(|expiry| expiry.at);
    let is_end = |other: &&Call<'_>| {
        let answer = other.answered().map(|answered| answered.answer);
        other.id != call.id && matches!(answer, Some(Answer::RevokeLease { .. }))
    };
    let ends = expired.chain(revocations().filter(is_end).filter_map(|other| other.returned));
    let is_unique = grants(promises) == 1 && !may_be_granted(calls, *lease);
    match ends.filter(|end| *end < call.at && is_unique).max() {
        Some(ended) => Err(Violation::LeaseLivesOn { call: call.id, lease: *lease, ended }),
        None => Ok(()),
    }
}

/// Counts how many times a lease was successfully granted. Keep-alives are not counted.
fn grants(promises: &[Promise]) -> usize {
    promises.iter().filter(|promise| promise.is_grant).count()
}

/// Returns `true` if this lease may have been granted without the client knowing, for example by a request that timed
/// out.
fn may_be_granted(calls: &Calls<'_>, lease: u64) -> bool {
    let may = |call: &Call<'_>| matches!(call.op, Op::GrantLease { lease: id, .. } if *id == 0 || *id == lease);
    calls.list.iter().any(|call| call.is_unknown() && may(call))
}

fn promises(calls: &Calls<'_>) -> BTreeMap<u64, Vec<Promise>> {
    let mut promises: BTreeMap<u64, Vec<Promise>> = BTreeMap::new();
    for call in &calls.list {
        let (Some(said), Some(answered)) = (call.answered(), call.returned) else { continue };
        let (lease, ttl_ms, is_grant) = match (call.op, said.answer) {
            (Op::GrantLease { ttl_ms, .. }, Answer::GrantLease { lease, .. }) => (*lease, *ttl_ms, true),
            (Op::KeepAlive { lease }, Answer::KeepAlive { ttl_ms }) => (*lease, *ttl_ms, false),
            _ => continue,
        };
        let until = call.at + calls.clocks.least(ttl_ms);
        promises.entry(lease).or_default().push(Promise { call: call.id, from: call.at, answered, until, is_grant });
    }
    promises
}

/// Collects the distinct expiry events, keeping the earliest time at which each was reported.
fn expiries(history: &History) -> Vec<Expiry<'_>> {
    let mut first: BTreeMap<(u64, &[String], &[u64]), u64> = BTreeMap::new();
    for event in &history.events {
        if let Event::Expiry { at, revision, keys, leases, .. } = event {
            let known = first.entry((*revision, keys, leases)).or_insert(*at);
            *known = (*known).min(*at);
        }
    }
    first.into_iter().map(|((revision, keys, leases), at)| Expiry { at, revision, keys, leases }).collect()
}
