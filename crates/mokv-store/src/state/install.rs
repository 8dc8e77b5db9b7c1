//! Installs the exact state of a backup in a new cluster, one log entry at a time.
//!
//! Keys keep their revisions, and leases and sessions keep their owners. Only relative deadlines change, because they
//! refer to the old cluster's clock. No client is served and nothing expires until the last step.

use bytes::Bytes;
use mokv_base::environment::mutants::mutant;
use mokv_proto::internal::install::Step;
use mokv_proto::internal::{self, Install, InstallBegin, InstallEnd, InstallItems};

use super::State;
use crate::leases::Leases;
use crate::pairs::Pairs;
use crate::record::Stored;
use crate::sessions::Sessions;
use crate::time::deadline::Deadline;

impl State {
    /// Applies one step from a log entry of the given `term`. Returns `false` if the step was refused.
    pub(crate) fn install(&mut self, install: &Install, term: u64) -> bool {
        let is_current = install.term == term || mutant!(InstallOfAnotherTerm);
        match install.step.as_ref().filter(|_| is_current && self.access.is_restoring()) {
            Some(Step::Begin(begin)) => self.begin_install(begin),
            Some(Step::Items(items)) => self.install_items(items),
            Some(Step::End(end)) => self.end_install(end),
            None => false,
        }
    }

    fn begin_install(&mut self, begin: &InstallBegin) -> bool {
        let Ok(leases) = Leases::load(begin.next_lease_id, &[]) else { return false };
        drop(self.replace_pairs(Pairs::empty_at(begin.revision.max(self.pairs.revision()), leases)));
        self.pairs.load_timeline(begin.timeline.as_deref().cloned());
        self.sessions = Sessions::new(begin.next_client_id);
        true
    }

    fn install_items(&mut self, items: &InstallItems) -> bool {
        let now = self.cluster_time;
        let record = |pair: &internal::Pair| {
            let deadline_ms = match Deadline::from_wire(pair.deadline_ms) {
                Some(Deadline::Relative(_)) => now.after(pair.deadline_ms).as_millis(),
                Some(Deadline::Absolute(_)) | None => pair.deadline_ms,
            };
            Stored::from(&internal::Pair { deadline_ms, ..pair.clone() })
        };
        // The last step sets the deadlines of the leases.
        let lease = |lease: &internal::Lease| internal::Lease { deadline_ms: 0, ..lease.clone() };
        items.leases.iter().all(|one| self.pairs.leases.add(&lease(one)).is_ok())
            && items.sessions.iter().all(|session| self.sessions.load(session.clone()).is_ok())
            && items.pairs.iter().all(|pair| self.pairs.append(record(pair)))
            && items.versions.iter().all(|version| self.pairs.versions.load(version))
    }

    fn end_install(&mut self, end: &InstallEnd) -> bool {
        let counts = [self.pairs.len(), self.pairs.leases.len(), self.sessions.len()].map(|count| count as u64);
        if counts != [end.keys, end.leases, end.sessions] || !end.rules.as_ref().is_some_and(|set| self.access.set(set))
        {
            return false;
        }
        self.pairs.versions.finish_loading();
        self.pairs.leases.renew_all(self.cluster_time);
        true
    }

    /// Returns an exclusive upper bound for the keys restored so far, or `None` if no restore is in progress.
    ///
    /// A snapshot must end at this bound. Keys that are restored later keep their old revisions, so the snapshot's read
    /// view would include them.
    pub(crate) fn installed_until(&self) -> Option<Bytes> {
        self.access.is_restoring().then(|| [self.pairs.last_key().unwrap_or_default(), &[0]].concat().into())
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::internal::access_rules::Restore;

    use super::*;
    use crate::access::Rules;
    use crate::command::{self, Command, Op, OutcomeResult};
    use crate::{ChunkLimit, ClusterTime, KeyRange, Position, Store};

    const TERM: u64 = 2;
    const NOW_MS: u64 = 5000;

    fn apply(store: &Store, command: Command) -> Option<OutcomeResult> {
        let at = Position { term: TERM, index: store.stats().applied.map_or(0, |at| at.index + 1) };
        store.apply(at, ClusterTime::from_millis(NOW_MS), &[command]).expect("known").remove(0).result
    }

    fn takes(store: &Store, term: u64, step: Step) -> bool {
        let outcome = apply(store, command::of(Op::Install(Install { term, step: Some(step) })));
        matches!(outcome, Some(OutcomeResult::Install(done)) if !done.unmet)
    }

    fn rules(store: &Store, restore: Restore) -> internal::SetAccess {
        let mut rules = Rules::default();
        rules.set_restore(restore);
        let access = internal::Access { rules: rules.encode().expect("small"), ..Default::default() };
        internal::SetAccess { expected_version: store.access().version(), access: Some(access) }
    }

    fn begin() -> Step {
        Step::Begin(InstallBegin { revision: 1000, next_client_id: 7, next_lease_id: 9, timeline: None })
    }

    fn restoring() -> Store {
        let store = Store::new();
        apply(&store, command::of(Op::SetAccess(rules(&store, Restore::UnderWay))));
        assert!(takes(&store, TERM, begin()));
        store
    }

    fn pair(key: &'static str) -> internal::Pair {
        internal::Pair { key: key.into(), create_revision: 3, mod_revision: 5, version: 2, ..Default::default() }
    }

    fn pairs(pairs: Vec<internal::Pair>) -> Step {
        Step::Items(InstallItems { pairs, ..Default::default() })
    }

    fn end(store: &Store, keys: u64, leases: u64) -> Step {
        Step::End(InstallEnd { keys, leases, sessions: 0, rules: Some(rules(store, Restore::Done)) })
    }

    #[test]
    fn keeps_revisions_and_owners_and_moves_deadlines() {
        let store = restoring();
        let lease =
            internal::Lease { lease_id: 4, ttl_ms: 60, deadline_ms: 99_999, owner: "ann".into(), ..Default::default() };
        assert!(takes(&store, TERM, Step::Items(InstallItems { leases: vec![lease], ..Default::default() })));
        let both = vec![internal::Pair { lease_id: 4, ..pair("a") }, internal::Pair { deadline_ms: 30, ..pair("b") }];
        assert!(takes(&store, TERM, pairs(both)));
        assert!(!takes(&store, TERM, end(&store, 3, 1)), "a key is missing");
        assert!(takes(&store, TERM, end(&store, 2, 1)));
        let [a, b] = [b"a", b"b"].map(|key| store.get(key).record.expect("installed"));
        assert_eq!((a.create_revision, a.mod_revision, a.version, store.revision()), (3, 5, 2, 1000));
        assert_eq!(b.deadline, Some(ClusterTime::from_millis(NOW_MS + 30).into()));
        let lease = store.lease(4).expect("installed");
        assert_eq!((lease.deadline, lease.keys), (ClusterTime::from_millis(NOW_MS + 60), 1));
        assert_eq!(store.lease_owner(4).as_deref(), Some("ann"));
        assert!(!takes(&store, TERM, begin()), "a cluster that serves must never be emptied");
    }

    #[test]
    fn a_new_attempt_discards_the_old_one() {
        let store = restoring();
        assert!(takes(&store, TERM, pairs(vec![pair("old")])));
        assert!(takes(&store, TERM, begin()));
        assert!(!takes(&store, TERM - 1, pairs(vec![pair("late")])), "a step of an earlier leader");
        assert_eq!(store.stats().keys, 0);
    }

    #[cfg(mokv_mutants)]
    #[test]
    #[should_panic(expected = "a step of an earlier leader")]
    fn planted_install_of_another_term() {
        mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::InstallOfAnotherTerm));
        a_new_attempt_discards_the_old_one();
    }

    #[test]
    fn a_snapshot_in_between_has_only_the_keys_installed_before_it() {
        let store = restoring();
        let mut checkpoints = Vec::new();
        for key in ["a", "aa", "b"] {
            checkpoints.push(store.checkpoint().expect("applied"));
            assert!(takes(&store, TERM, pairs(vec![pair(key)])));
        }
        for (keys, checkpoint) in checkpoints.iter().enumerate() {
            assert_eq!(checkpoint.scan(&KeyRange::all(), ChunkLimit::default()).pairs.len(), keys);
        }
    }
}
