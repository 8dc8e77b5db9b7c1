//! The state protected by the store lock, and the dispatch of commands to it.

pub(crate) mod bump;
pub(crate) mod catch_up;
pub(crate) mod epochs;
pub(crate) mod install;
pub(crate) mod load;
pub(crate) mod settled;
pub(crate) mod starts;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::mem;

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::{
    BeginRevisionsOutcome, Epoch, InstallOutcome, OpenSessionOutcome, PurgeVersions, PurgeVersionsOutcome,
    RaiseLevelOutcome, RecordStartOutcome, SetAccessOutcome,
};

use self::load::Loaded;
use self::settled::Settled;
use self::starts::MemberStarts;
use crate::Position;
use crate::access::AccessState;
use crate::command::{BatchTime, Command, Op, Outcome, OutcomeResult, Rejection};
use crate::features::{BASE_LEVEL, LOGGED_RENEWALS, TENANT_LIMITS};
use crate::leases::FEW_LEASES_MAX;
use crate::leases::attached_keys::AttachedKeys;
use crate::pairs::Pairs;
use crate::pairs::superseded::Superseded;
use crate::sessions::{Deduplication, Sessions};
use crate::time::cluster_time::ClusterTime;
use crate::time::deadline::Now;
use crate::versions::Author;
use crate::writes::named_keys::named_keys;

/// The highest value to which a restore may advance the revision or the next client ID. It leaves plenty of room to
/// grow, even for clients that use signed 64-bit integers.
const NUMBER_MAX: u64 = 1 << 62;

/// The replicated state, plus the older data that open read views still need.
pub(crate) struct State {
    pub(crate) pairs: Pairs,
    pub(crate) sessions: Sessions,
    pub(crate) starts: MemberStarts,
    pub(crate) access: AccessState,
    pub(crate) membership: Bytes,
    pub(crate) epochs: Vec<Epoch>,
    /// The cluster's current feature level. See [`features`](crate::features).
    pub(crate) feature_level: u32,
    /// The highest cluster time of any applied batch.
    pub(crate) cluster_time: ClusterTime,
    pub(crate) settled: Settled,
    /// Number of keys that have expired since this process started. The counter is not replicated.
    pub(crate) expired_keys: u64,
    /// Generation number of `pairs`, incremented each time a snapshot is installed.
    pub(crate) generation: u64,
    /// Data that a snapshot replaced but open read views still use, keyed by generation. It no longer receives writes.
    retired: BTreeMap<u64, Pairs>,
}

/// Data that is no longer needed. Freeing it can be slow, so drop it after releasing the store lock.
pub(crate) type Garbage = (Option<Pairs>, Option<Superseded>);

pub(crate) fn garbage_bytes((pairs, superseded): &Garbage) -> usize {
    pairs.as_ref().map_or(0, Pairs::memory_bytes) + superseded.as_ref().map_or(0, Superseded::memory_bytes)
}

impl State {
    pub(crate) fn new() -> Self {
        let (pairs, sessions, starts) = (Pairs::default(), Sessions::new(1), MemberStarts::default());
        let (access, cluster_time) = (AccessState::default(), ClusterTime::default());
        let settled = Settled::new(None, &pairs, &sessions, &starts, &access, cluster_time, 0);
        let (membership, retired) = (Bytes::new(), BTreeMap::new());
        Self {
            pairs,
            sessions,
            starts,
            access,
            membership,
            epochs: Vec::new(),
            feature_level: 0,
            cluster_time,
            settled,
            expired_keys: 0,
            generation: 0,
            retired,
        }
    }

    /// Executes one command from a log entry with the given `term` and `time`. Every command, even an invalid one,
    /// has the same outcome on all nodes.
    pub(crate) fn execute(&mut self, command: &Command, op: &Op, term: u64, time: BatchTime) -> Outcome {
        let before = self.pairs.revision();
        let outcome = self.execute_once(command, op, term, time);
        debug_assert!(self.pairs.is_committed(), "a command commits every change that it makes");
        debug_assert!(self.pairs.revision() >= before || matches!(op, Op::Install(_)), "the revision never falls");
        self.purge_sessions();
        outcome
    }

    /// Executes the command at most once. A retry gets the outcome that its session has cached. The command is refused
    /// if it fails the access check or the session check.
    fn execute_once(&mut self, command: &Command, op: &Op, term: u64, time: BatchTime) -> Outcome {
        let now = Now { cluster_time: self.cluster_time, unix_ms: time.majority_ms };
        if self.feature_level >= BASE_LEVEL && self.pairs.has_expired(now) && !mutant!(WriteSeesExpiredKey) {
            self.pairs.versions.begin(Author { user: String::new(), time_ms: time.wall_ms, is_expiry: true }, now);
            self.expired_keys += self.pairs.expire_named(&named_keys(op), now).deleted;
        }
        let refused = |reason: Rejection| Outcome { result: Some(OutcomeResult::Rejected(reason.into())) };
        // Check access before touching the session, so that the rejection is not cached and a retry can still succeed.
        if !self.access.admits(op, command.access_version) {
            return refused(Rejection::AccessChanged);
        }
        if self.pairs.prefixes.keeps_versions() {
            let is_expiry = matches!(op, Op::ExpireKeys(_) | Op::ExpireLeases(_));
            self.pairs.versions.begin(Author { user: command.user.clone(), time_ms: time.wall_ms, is_expiry }, now);
        }
        let Some(id) = &command.id else { return self.perform(op, term, now) };
        match self.sessions.admit(id) {
            Deduplication::New => {
                let outcome = self.perform(op, term, now);
                if !mutant!(SessionForgets) {
                    self.sessions.remember(id, outcome.clone());
                }
                self.trim_sessions();
                outcome
            }
            Deduplication::Repeated(outcome) => outcome,
            Deduplication::Refused(reason) => refused(reason),
        }
    }

    fn perform(&mut self, op: &Op, term: u64, time: Now) -> Outcome {
        if let Some(full) = self.pairs.full_prefix(op) {
            return Outcome { result: Some(OutcomeResult::PrefixFull(full)) };
        }
        let (has_shares, has_few_leases) = (self.has_shares(), self.feature_level < BASE_LEVEL);
        let (pairs, now) = (&mut self.pairs, self.cluster_time);
        let before = (pairs.revision(), pairs.hash(), pairs.leases.hash());
        let result = match op {
            Op::Set(set) => pairs.set(set, now).map(OutcomeResult::Set),
            Op::Delete(delete) => Ok(OutcomeResult::Delete(pairs.delete(delete))),
            Op::DeleteRange(range) => Ok(OutcomeResult::DeleteRange(pairs.delete_range(range))),
            Op::Increment(increment) => pairs.increment(increment, now).map(OutcomeResult::Increment),
            Op::Txn(txn) => pairs.txn(txn, now, self.feature_level).map(OutcomeResult::Txn),
            Op::GrantLease(grant)
                if has_few_leases && pairs.leases.check_room(grant, FEW_LEASES_MAX, has_shares).is_err() =>
            {
                Err(Rejection::TooManyLeases)
            }
            Op::GrantLease(grant) => pairs.grant_lease(grant, now).map(OutcomeResult::GrantLease),
            Op::RevokeLease(revoke) => pairs.revoke_lease(revoke.lease_id).map(OutcomeResult::RevokeLease),
            Op::ExpireKeys(expire) if expire.keys.is_empty() => Ok(OutcomeResult::Expire(pairs.expire_keys(time))),
            Op::ExpireKeys(expire) => Ok(OutcomeResult::Expire(pairs.expire_named(&expire.keys, time))),
            // Ignore the command if the Raft term changed between detecting the expiry and logging it. Another leader
            // may have renewed the leases in the meantime.
            Op::ExpireLeases(expire) if expire.term != term && !mutant!(ExpiryOfAnotherTerm) => {
                Ok(OutcomeResult::Expire(pairs.expire_leases(&[], now)))
            }
            Op::ExpireLeases(expire) => Ok(OutcomeResult::Expire(pairs.expire_leases(&expire.lease_ids, now))),
            Op::OpenSession(open) => {
                let client_id = self.sessions.open(open, has_shares);
                Ok(OutcomeResult::OpenSession(OpenSessionOutcome { client_id }))
            }
            Op::RecordStart(record) => {
                self.starts.record(record);
                Ok(OutcomeResult::RecordStart(RecordStartOutcome {}))
            }
            Op::Compact(compact) => Ok(OutcomeResult::Compact(pairs.compact(compact.revision))),
            Op::PurgeVersions(purge) => {
                let revived_hash = purge.revived_hash.filter(|_| self.feature_level >= BASE_LEVEL);
                let original_ms = purge.original_ms.filter(|_| self.feature_level >= BASE_LEVEL);
                let purged = pairs.purge(&PurgeVersions { revived_hash, original_ms, ..purge.clone() });
                Ok(OutcomeResult::PurgeVersions(PurgeVersionsOutcome { purged }))
            }
            Op::BeginRevisions(begin) => {
                pairs.begin_revisions(begin.revision);
                Ok(OutcomeResult::BeginRevisions(BeginRevisionsOutcome {}))
            }
            Op::SetAccess(set) => Ok(OutcomeResult::SetAccess(SetAccessOutcome { unmet: !self.access.set(set) })),
            Op::Install(install) => Ok(OutcomeResult::Install(InstallOutcome { unmet: !self.install(install, term) })),
            Op::RenewLeases(renew) => Ok(OutcomeResult::RenewLeases(pairs.renew_leases(renew, now))),
            Op::RaiseLevel(raise) => {
                if self.feature_level < LOGGED_RENEWALS {
                    pairs.leases.note_renewals_in_memory();
                }
                // Sessions may still cache values from earlier purges. Nodes may disagree on which values those are, so
                // evict every session that caches any outdated value.
                if self.feature_level < BASE_LEVEL && raise.level >= BASE_LEVEL {
                    self.sessions.evict_holding(|outcome| pairs.has_old_value(outcome, |_| true));
                }
                self.feature_level = self.feature_level.max(raise.level);
                self.trim_sessions();
                Ok(OutcomeResult::RaiseLevel(RaiseLevelOutcome {}))
            }
        };
        debug_assert!(
            result.is_ok() || before == (self.pairs.revision(), self.pairs.hash(), self.pairs.leases.hash()),
            "a rejected write has no effect"
        );
        if let Ok(OutcomeResult::Expire(expired)) = &result {
            self.expired_keys += expired.deleted;
        }
        if matches!(op, Op::SetAccess(_) | Op::Install(_) | Op::RaiseLevel(_)) {
            let not_kept = self.pairs.prefixes.not_kept();
            self.load_prefixes();
            // Record when prefixes start keeping versions.
            // Skip this for a restore, because the backup has that information.
            if !matches!(op, Op::Install(_)) {
                self.pairs.begin_keeping(&not_kept);
            }
        }
        Outcome { result: Some(result.unwrap_or_else(|reason| OutcomeResult::Rejected(reason.into()))) }
    }

    /// Returns whether per-user limits apply to the number of leases and sessions.
    pub(crate) fn has_shares(&self) -> bool {
        self.feature_level >= TENANT_LIMITS && self.access.is_enforced()
    }

    fn trim_sessions(&mut self) {
        if self.feature_level >= TENANT_LIMITS {
            self.sessions.trim();
        }
    }

    /// Evicts every session whose cached outcomes contain a value purged by the current command. Otherwise a retry
    /// would return the value, and every later snapshot would contain it.
    fn purge_sessions(&mut self) {
        let keys = mem::take(&mut self.pairs.purged_keys);
        if !keys.is_empty() && self.feature_level >= BASE_LEVEL {
            self.sessions.evict_holding(|outcome| self.pairs.has_old_value(outcome, |key| keys.contains(key)));
        }
    }

    /// Puts the prefix rules into force. They are stored with the access rules.
    fn load_prefixes(&mut self) {
        self.pairs.versions.are_distinct = self.feature_level >= BASE_LEVEL;
        self.pairs.versions.share_values = self.feature_level >= BASE_LEVEL;
        self.pairs.versions.mark_drops = self.feature_level >= BASE_LEVEL;
        if self.feature_level >= TENANT_LIMITS && !self.access.is_restoring() {
            self.pairs.set_prefixes(self.access.prefixes());
        }
    }

    /// Records the position and the timestamp of the log entry that is about to be applied. `wall_ms` is a Unix time,
    /// or 0 if the entry has none.
    pub(crate) fn begin_entry(&mut self, at: Position, wall_ms: u64, commands: &[Command]) {
        if self.feature_level >= BASE_LEVEL {
            let nonce = epochs::nonce(wall_ms, commands);
            epochs::advance(&mut self.epochs, at, nonce, (self.pairs.revision(), self.pairs.timeline.last_ms));
        }
        self.pairs.timeline.advance(wall_ms);
    }

    /// Marks the log entry at `at` as fully applied and refreshes the statistics.
    pub(crate) fn settle(&mut self, at: Position) {
        debug_assert!(self.settled.progress.applied < Some(at), "log entries must be applied in order and only once");
        self.settled = self.figures(Some(at));
    }

    /// Advances the revision and the next client ID. See [`Store::skip`](crate::Store::skip).
    pub(crate) fn skip(&mut self, revisions: u64, ids: u64) -> bool {
        let enough = |next: u64, skipped: u64| next.checked_add(skipped).is_some_and(|next| next <= NUMBER_MAX);
        if !enough(self.pairs.revision(), revisions) || !enough(self.sessions.next_client_id(), ids) {
            return false;
        }
        self.pairs.skip_revisions(revisions);
        self.sessions.skip_ids(ids);
        (self.pairs.script_time, self.pairs.awaits_bump) = (None, false);
        self.settled = self.figures(self.settled.progress.applied);
        true
    }

    pub(crate) fn figures(&self, applied: Option<Position>) -> Settled {
        let Self { pairs, sessions, starts, access, cluster_time, feature_level, .. } = self;
        Settled::new(applied, pairs, sessions, starts, access, *cluster_time, *feature_level)
    }

    /// Replaces the state with a loaded snapshot. The old data is kept as long as any read view uses it.
    pub(crate) fn replace(&mut self, loaded: Loaded) -> Garbage {
        self.pairs.history.advance_to(loaded.cluster_time);
        let garbage = self.replace_pairs(loaded.pairs);
        if !mutant!(SnapshotKeepsOldSessions) || self.sessions.len() == 0 {
            self.sessions = loaded.sessions;
        }
        self.membership = loaded.membership;
        self.epochs = loaded.epochs;
        self.starts = loaded.starts;
        self.access = loaded.access;
        self.cluster_time = loaded.cluster_time;
        self.feature_level = loaded.feature_level;
        self.load_prefixes();
        self.settled = self.figures(Some(loaded.applied));
        garbage
    }

    /// Replaces the key-value data and the leases. The old data is kept as long as any read view uses it.
    pub(crate) fn replace_pairs(&mut self, mut pairs: Pairs) -> Garbage {
        pairs.succeed(&self.pairs);
        let old = mem::replace(&mut self.pairs, pairs);
        let generation = self.generation;
        self.generation += 1;
        if old.pins() == 0 {
            return (Some(old), None);
        }
        self.retired.insert(generation, old);
        (None, None)
    }

    /// Returns the key-value data of `generation`. Installing a snapshot starts a new generation, and an older one is
    /// kept only while a read view uses it. Panics if the generation no longer exists.
    pub(crate) fn pairs_of(&self, generation: u64) -> &Pairs {
        if generation == self.generation { &self.pairs } else { &self.retired[&generation] }
    }

    /// Returns the records that the last log entry has discarded, and their size. Freeing them can be slow.
    pub(crate) fn take_discarded(&mut self) -> (usize, impl Send + use<>) {
        let (keys, versions) = (self.pairs.leases.take_discarded(), self.pairs.versions.take_discarded());
        let bytes = keys.iter().map(AttachedKeys::memory_bytes).chain(versions.iter().map(|page| page.totals().bytes));
        let data_bytes = self.data_bytes();
        let history = self.pairs.history.fit(data_bytes);
        (bytes.sum(), (keys, versions, history))
    }

    /// Unregisters a read view that is being closed. Returns any data that can now be freed.
    pub(crate) fn release(&mut self, generation: u64, revision: u64) -> Garbage {
        if generation == self.generation {
            return (None, self.pairs.release(revision));
        }
        let Entry::Occupied(mut retired) = self.retired.entry(generation) else {
            unreachable!("the data of a pinned generation was freed too early");
        };
        let superseded = retired.get_mut().release(revision);
        let pairs = superseded.is_some().then(|| retired.remove());
        (pairs, superseded)
    }

    pub(crate) fn pins(&self) -> usize {
        self.pairs.pins() + self.retired.values().map(Pairs::pins).sum::<usize>()
    }

    /// Returns the memory used by live data and sessions, excluding old records kept for read views.
    pub(crate) fn data_bytes(&self) -> usize {
        self.pairs.data_bytes() + self.sessions.memory_bytes()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let retired: usize = self.retired.values().map(Pairs::memory_bytes).sum();
        self.pairs.memory_bytes() + retired + self.sessions.memory_bytes()
    }
}
