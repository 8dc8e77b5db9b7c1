//! Client sessions, which ensure that a retried write is applied only once (see RIFL and section 6.3 of the Raft
//! thesis).
//!
//! A session caches the outcome of each write until the client acknowledges it. The LRU order of sessions depends only
//! on the order of commands in the log, so all nodes evict the same session.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use itertools::Itertools;
use mokv_proto::internal;
use prost::Message;

use crate::command::{Outcome, Rejection, RequestId};
use crate::hash;
use crate::leases::{owner, owner_bytes};
use crate::record::memory::{map_entry_bytes, outcome_bytes, vec_entry_bytes};

/// Maximum number of sessions. Opening another session evicts one. The limit must be the same on all nodes.
pub const SESSIONS_MAX: usize = 10_000;

/// Maximum number of outcomes cached per session. At the limit, new writes are rejected until the client acknowledges
/// earlier ones. The limit must be the same on all nodes.
pub const ANSWERS_MAX: usize = 4096;

/// Size limit for the outcomes cached in one session, in bytes. Once it is reached or exceeded, new writes are rejected
/// until the client acknowledges earlier ones.
///
/// A session is stored as a single snapshot item, so this must stay well below the item size limit. It must also be the
/// same on all nodes.
pub const ANSWERS_BYTES_MAX: usize = 4 << 20;

/// Size limit for the outcomes cached in all sessions, in bytes. Beyond it, the largest sessions are evicted. The limit
/// must be the same on all nodes.
pub const CACHED_BYTES_MAX: usize = 16 << 20;

/// What an outcome counts towards [`CACHED_BYTES_MAX`], apart from its pairs. This must be the same on all nodes, so it
/// is not the real size of an outcome.
const CACHED_OUTCOME_BYTES: usize = 128;

/// Estimated memory used by an empty session, including its entries in the client map and the LRU index.
const SESSION_BYTES: usize = map_entry_bytes(size_of::<(u64, Arc<Session>)>())
    + map_entry_bytes(size_of::<(u64, u64)>())
    + size_of::<Session>()
    + ANSWERS_SPARE_SLOTS * size_of::<StoredOutcome>();

const ANSWER_BYTES: usize = vec_entry_bytes(size_of::<StoredOutcome>());

/// Number of spare slots that a session keeps when it shrinks its outcome cache.
const ANSWERS_SPARE_SLOTS: usize = 4;

/// The cached outcome of a write, returned if the client retries the write.
#[derive(Clone)]
struct StoredOutcome {
    sequence: u64,
    outcome: Outcome,
    /// This outcome's contribution to the state hash.
    hash: u128,
}

/// The deduplication state of one client session.
#[derive(Clone)]
pub(crate) struct Session {
    last_used: u64,
    first_unanswered: u64,
    /// Cached outcomes of the writes that the client has not acknowledged yet, sorted by sequence number. New outcomes
    /// usually go at the back, and acknowledged ones are removed from the front.
    answers: VecDeque<StoredOutcome>,
    /// Sum of the hashes of the cached outcomes.
    answers_hash: u128,
    /// Heap memory used by the cached outcomes and the owner name, in bytes.
    answers_bytes: usize,
    /// The user who owns the session, or `None` if any user may use it.
    owner: Option<Arc<str>>,
}

/// Sessions indexed by client ID. The map and its sessions are shared with checkpoints and copied on write.
pub(crate) type ByClient = BTreeMap<u64, Arc<Session>>;

/// The result of checking a command's request ID against its session.
pub(crate) enum Deduplication {
    /// The command is new. Apply it and cache its outcome with [`Sessions::remember`].
    New,
    /// The command is a retry. Contains the outcome of the original attempt.
    Repeated(Outcome),
    /// The command must be rejected for the given reason.
    Refused(Rejection),
}

/// The table of all client sessions.
///
/// Invariant: `by_use` has exactly one entry per session, keyed by the session's `last_used`.
pub(crate) struct Sessions {
    by_client: Arc<ByClient>,
    by_use: BTreeMap<u64, u64>,
    /// For each owner, the `last_used` of its sessions.
    by_owner: BTreeMap<Arc<str>, BTreeSet<u64>>,
    next_client_id: u64,
    /// Total number of cached outcomes across all sessions.
    answers: usize,
    answers_bytes: usize,
    hash: u128,
}

impl Sessions {
    /// Creates an empty session table that assigns IDs starting at `next_client_id`.
    pub(crate) fn new(next_client_id: u64) -> Self {
        Self {
            by_client: Arc::default(),
            by_use: BTreeMap::new(),
            by_owner: BTreeMap::new(),
            next_client_id,
            answers: 0,
            answers_bytes: 0,
            hash: 0,
        }
    }

    /// Skips the next `ids` client IDs.
    pub(crate) fn skip_ids(&mut self, ids: u64) {
        self.next_client_id += ids;
    }

    /// Opens a session and returns its client ID. If the table is full, the least recently used session is evicted. With
    /// `has_shares`, only the sessions of the user who has the most are considered.
    ///
    /// The leader normally chooses the ID. If it did not, or if that ID is taken, the next free ID is used.
    pub(crate) fn open(&mut self, open: &internal::OpenSession, has_shares: bool) -> u64 {
        let chosen = open.client_id;
        if self.by_client.len() >= SESSIONS_MAX {
            let of_largest_owner = if has_shares { self.oldest_of_largest_owner() } else { None };
            if let Some(last_used) = of_largest_owner.or_else(|| self.by_use.keys().next().copied()) {
                self.evict(last_used);
            }
        }
        let is_free = |id: &u64| !self.by_client.contains_key(id);
        let client_id = Some(chosen).filter(|id| *id != 0 && is_free(id)).unwrap_or_else(|| {
            let next = (self.next_client_id..)
                .find(is_free)
                .expect("a free client ID should exist, because the number of sessions is limited");
            self.next_client_id = next + 1;
            next
        });
        let session = Session::new(self.next_use(), 1, &open.owner);
        self.insert(client_id, session);
        client_id
    }

    /// Determines whether a command is new, is a retry, or must be rejected.
    ///
    /// Also marks the session as recently used and discards the outcomes that the client has acknowledged. A request
    /// can only acknowledge sequence numbers lower than its own.
    pub(crate) fn admit(&mut self, id: &RequestId) -> Deduplication {
        let use_number = self.next_use();
        let sessions = Arc::make_mut(&mut self.by_client);
        let Some(session) = sessions.get_mut(&id.client_id).map(Arc::make_mut) else {
            return Deduplication::Refused(Rejection::SessionExpired);
        };
        self.by_use.remove(&session.last_used);
        self.by_use.insert(use_number, id.client_id);
        if let Some(uses) = session.owner.as_ref().and_then(|owner| self.by_owner.get_mut(owner)) {
            uses.remove(&session.last_used);
            uses.insert(use_number);
        }
        self.hash = self.hash.wrapping_sub(session.hash(id.client_id));
        self.answers -= session.answers.len();
        self.answers_bytes -= session.answers_bytes;
        session.last_used = use_number;
        session.forget_below(id.first_unanswered.min(id.sequence));
        self.answers += session.answers.len();
        self.answers_bytes += session.answers_bytes;
        self.hash = self.hash.wrapping_add(session.hash(id.client_id));

        if id.sequence < session.first_unanswered {
            Deduplication::Refused(Rejection::SequenceForgotten)
        } else if let Ok(place) = session.place_of(id.sequence) {
            Deduplication::Repeated(session.answers[place].outcome.clone())
        } else if session.answers.len() >= ANSWERS_MAX || session.answers_bytes >= ANSWERS_BYTES_MAX {
            Deduplication::Refused(Rejection::SessionFull)
        } else {
            Deduplication::New
        }
    }

    /// Caches the outcome of a newly applied command, so that retries get the same outcome.
    pub(crate) fn remember(&mut self, id: &RequestId, outcome: Outcome) {
        // Check that the session still exists, because the command itself could have evicted it. For example, with a
        // limit of one session, opening a second session evicts the first.
        if let Some(session) = Arc::make_mut(&mut self.by_client).get_mut(&id.client_id) {
            let (hash, bytes) = Arc::make_mut(session).answer(id.client_id, id.sequence, outcome);
            self.answers += 1;
            self.answers_bytes += bytes;
            self.hash = self.hash.wrapping_add(hash);
        }
    }

    /// Evicts the largest sessions if the cached outcomes exceed [`CACHED_BYTES_MAX`]. It frees a quarter of the limit,
    /// so that the sessions are rarely sorted.
    pub(crate) fn trim(&mut self) {
        let cached = |sessions: &Self| sessions.answers * CACHED_OUTCOME_BYTES + sessions.answers_bytes;
        if cached(self) <= CACHED_BYTES_MAX {
            return;
        }
        let sizes = self.by_client.values().map(|session| {
            (Reverse(session.answers.len() * CACHED_OUTCOME_BYTES + session.answers_bytes), session.last_used)
        });
        for (_, last_used) in sizes.sorted_unstable() {
            if cached(self) <= CACHED_BYTES_MAX / 4 * 3 {
                break;
            }
            self.evict(last_used);
        }
    }

    /// Evicts every session that has cached an outcome for which `matches` returns `true`.
    pub(crate) fn evict_holding(&mut self, matches: impl Fn(&Outcome) -> bool) {
        let holds = |session: &&Arc<Session>| session.answers.iter().any(|answer| matches(&answer.outcome));
        for last_used in self.by_client.values().filter(holds).map(|session| session.last_used).collect_vec() {
            self.evict(last_used);
        }
    }

    /// Adds a session from a snapshot. Returns a description of the problem if the session is invalid.
    pub(crate) fn load(&mut self, loaded: internal::Session) -> Result<(), &'static str> {
        let client_id = loaded.client_id;
        if client_id == 0 {
            return Err("the client ID is missing");
        }
        if self.by_client.contains_key(&client_id) || self.by_use.contains_key(&loaded.last_used) {
            return Err("another session has the same client ID or LRU position");
        }
        let mut session = Session::new(loaded.last_used, loaded.first_unanswered, &loaded.owner);
        for answer in loaded.answers {
            let outcome = owned(answer.outcome.ok_or("a cached response has no outcome")?);
            if answer.sequence < session.first_unanswered || session.place_of(answer.sequence).is_ok() {
                return Err("a cached response is duplicated or was already acknowledged");
            }
            session.answer(client_id, answer.sequence, outcome);
        }
        self.insert(client_id, session);
        Ok(())
    }

    /// Returns the owner of a session, or `None` if the session has no owner or does not exist.
    pub(crate) fn owner(&self, client_id: u64) -> Option<&Arc<str>> {
        self.by_client.get(&client_id)?.owner.as_ref()
    }

    /// Returns a copy-on-write snapshot of all sessions.
    pub(crate) fn share(&self) -> Arc<ByClient> {
        Arc::clone(&self.by_client)
    }

    pub(crate) fn next_client_id(&self) -> u64 {
        self.next_client_id
    }

    pub(crate) fn len(&self) -> usize {
        self.by_client.len()
    }

    pub(crate) fn hash(&self) -> u128 {
        self.hash
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.by_client.len() * SESSION_BYTES + self.answers * ANSWER_BYTES + self.answers_bytes
    }

    /// Returns the next logical timestamp for the LRU order, which is the highest one in use plus 1.
    fn next_use(&self) -> u64 {
        self.by_use.last_key_value().map_or(1, |(newest, _)| newest + 1)
    }

    fn insert(&mut self, client_id: u64, session: Session) {
        self.by_use.insert(session.last_used, client_id);
        if let Some(owner) = &session.owner {
            self.by_owner.entry(owner.clone()).or_default().insert(session.last_used);
        }
        self.answers += session.answers.len();
        self.answers_bytes += session.answers_bytes;
        self.hash = self.hash.wrapping_add(session.hash(client_id));
        Arc::make_mut(&mut self.by_client).insert(client_id, Arc::new(session));
        assert_eq!(self.by_client.len(), self.by_use.len(), "each session has one place in the order of eviction");
    }

    /// Returns the `last_used` of the least recently used session of the owner with the most sessions. Returns `None` if
    /// even more sessions have no owner.
    fn oldest_of_largest_owner(&self) -> Option<u64> {
        let owned: usize = self.by_owner.values().map(BTreeSet::len).sum();
        let largest = self.by_owner.values().max_by_key(|uses| uses.len())?;
        largest.first().copied().filter(|_| largest.len() >= self.len() - owned)
    }

    fn evict(&mut self, last_used: u64) {
        let Some(client_id) = self.by_use.remove(&last_used) else { return };
        let Some(session) = Arc::make_mut(&mut self.by_client).remove(&client_id) else { return };
        if let Some(owner) = &session.owner
            && let Some(uses) = self.by_owner.get_mut(owner)
            && uses.remove(&last_used)
            && uses.is_empty()
        {
            self.by_owner.remove(owner);
        }
        self.answers -= session.answers.len();
        self.answers_bytes -= session.answers_bytes;
        self.hash = self.hash.wrapping_sub(session.hash(client_id));
    }

    /// Recomputes [`Sessions::hash`] and [`Sessions::memory_bytes`] from scratch and checks the invariants.
    #[cfg(test)]
    pub(crate) fn recount(&self) -> (u128, usize) {
        let mut anew = Self::new(self.next_client_id);
        for (client_id, session) in &*self.by_client {
            anew.load(session.export(*client_id)).expect("an exported session should load");
        }
        assert_eq!((&anew.by_use, &anew.by_owner), (&self.by_use, &self.by_owner));
        (anew.hash, anew.memory_bytes())
    }
}

impl Session {
    fn new(last_used: u64, first_unanswered: u64, name: &str) -> Self {
        let (answers, owner) = (VecDeque::new(), owner(name));
        Self {
            last_used,
            first_unanswered,
            answers,
            answers_hash: 0,
            answers_bytes: owner_bytes(owner.as_ref()),
            owner,
        }
    }

    /// Exports the session for a snapshot.
    pub(crate) fn export(&self, client_id: u64) -> internal::Session {
        let answers = self.answers.iter();
        internal::Session {
            client_id,
            last_used: self.last_used,
            first_unanswered: self.first_unanswered,
            owner: self.owner.as_deref().unwrap_or_default().to_owned(),
            answers: answers
                .map(|StoredOutcome { sequence, outcome, .. }| internal::Answer {
                    sequence: *sequence,
                    outcome: Some(outcome.clone()),
                })
                .collect(),
        }
    }

    /// Searches for the cached outcome of `sequence`. Returns `Ok` with its index, or `Err` with the index at which to
    /// insert it.
    fn place_of(&self, sequence: u64) -> Result<usize, usize> {
        // Skip the binary search in the common case where `sequence` is newer than all cached outcomes.
        match self.answers.back() {
            Some(last) if last.sequence >= sequence => {
                self.answers.binary_search_by_key(&sequence, |answer| answer.sequence)
            }
            _ => Err(self.answers.len()),
        }
    }

    /// Caches the outcome of a new write. Returns the outcome's hash and its heap size in bytes.
    fn answer(&mut self, client_id: u64, sequence: u64, outcome: Outcome) -> (u128, usize) {
        let (hash, bytes) = (hash::answer(client_id, sequence, &outcome), outcome_bytes(&outcome));
        let place = self.place_of(sequence).unwrap_or_else(|place| place);
        debug_assert!(self.place_of(sequence).is_err(), "a write with a request ID is executed only once");
        self.answers.insert(place, StoredOutcome { sequence, outcome, hash });
        self.answers_hash = self.answers_hash.wrapping_add(hash);
        self.answers_bytes += bytes;
        (hash, bytes)
    }

    fn forget_below(&mut self, mark: u64) {
        self.first_unanswered = self.first_unanswered.max(mark);
        let forgotten = self.answers.iter().take_while(|answer| answer.sequence < mark).count();
        for answer in self.answers.drain(..forgotten) {
            self.answers_hash = self.answers_hash.wrapping_sub(answer.hash);
            self.answers_bytes -= outcome_bytes(&answer.outcome);
        }
        // Shrink the buffer if it is more than half empty. Spare capacity is not counted as memory usage, and an idle
        // session would never free it.
        let needed = self.answers.len() + ANSWERS_SPARE_SLOTS;
        if self.answers.capacity() / 2 > needed {
            self.answers.shrink_to(needed);
        }
    }

    fn hash(&self, client_id: u64) -> u128 {
        let owner = self.owner.as_deref().map_or(0, |owner| hash::owner_of_session(client_id, owner));
        hash::session(client_id, self.last_used, self.first_unanswered)
            .wrapping_add(self.answers_hash)
            .wrapping_add(owner)
    }
}

/// Deep-copies a decoded outcome, so that it does not keep the whole snapshot block in memory.
fn owned(outcome: Outcome) -> Outcome {
    if outcome_bytes(&outcome) == 0 {
        return outcome;
    }
    Outcome::decode(&outcome.encode_to_vec()[..]).expect("a freshly encoded outcome should decode")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(revision: u64) -> Outcome {
        let set = internal::SetOutcome { revision, ..Default::default() };
        Outcome { result: Some(internal::outcome::Result::Set(set)) }
    }

    #[test]
    fn outcomes_are_sorted_and_dropped_when_acknowledged() {
        let mut session = Session::new(1, 1, "");
        for sequence in [3, 1, 4, 2] {
            assert!(session.place_of(sequence).is_err());
            session.answer(7, sequence, outcome(sequence));
        }
        session.forget_below(3);
        let left: Vec<(u64, Outcome)> = session.answers.iter().map(|a| (a.sequence, a.outcome.clone())).collect();
        assert_eq!(left, [(3, outcome(3)), (4, outcome(4))]);
        let hash = |sequence| hash::answer(7, sequence, &outcome(sequence));
        assert_eq!(session.answers_hash, hash(3).wrapping_add(hash(4)));
    }

    #[test]
    fn outcome_cache_shrinks_after_acknowledgement() {
        let mut session = Session::new(1, 1, "");
        for sequence in 1..=ANSWERS_MAX as u64 {
            session.answer(7, sequence, outcome(sequence));
        }
        session.forget_below(ANSWERS_MAX as u64);
        assert_eq!(session.answers.len(), 1);
        assert!(session.answers.capacity() <= 2 * (1 + ANSWERS_SPARE_SLOTS) + 1, "{}", session.answers.capacity());
        assert_eq!(session.answers_bytes, outcome_bytes(&outcome(ANSWERS_MAX as u64)));
    }
}
