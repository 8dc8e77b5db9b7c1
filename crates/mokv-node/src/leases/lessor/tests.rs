//! Unit tests for `LeaseDeadlines`, and a property test that no lease expires earlier than promised.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_store::{ClusterTime, Lease};
use proptest::prelude::*;

use super::core::{LeaseDeadlines, Renewal};

const TTL: u64 = 10_000;

fn ms(millis: u64) -> ClusterTime {
    ClusterTime::from_millis(millis)
}

/// Returns a lease that was granted at cluster time `granted`, in milliseconds.
fn lease(id: u64, granted: u64) -> Lease {
    Lease { id, ttl: Duration::from_millis(TTL), deadline: ms(granted + TTL), is_renewed_in_memory: true, keys: 0 }
}

/// Starts a term in which `leases` are tracked.
fn tracking(term: u64, now: ClusterTime, leases: impl IntoIterator<Item = Lease>) -> LeaseDeadlines {
    let mut deadlines = LeaseDeadlines::begin(term, now);
    leases.into_iter().for_each(|lease| deadlines.learn(&lease));
    deadlines
}

#[test]
fn untracked_lease_is_extended_only_if_a_renewal_may_be_missing_from_the_log() {
    let logged = Lease { is_renewed_in_memory: false, ..lease(7, 0) };
    for (lease, deadline) in [(logged, 10_000), (lease(7, 0), 19_000)] {
        let mut deadlines = LeaseDeadlines::begin(2, ms(9_000));
        assert_eq!(deadlines.deadline(&lease), ms(deadline));
        deadlines.adopt(&lease);
        assert_eq!(deadlines.next_due(), Some(ms(deadline)));
    }
}

#[test]
fn new_lease_is_tracked_only_if_adoption_has_passed_it() {
    let mut deadlines = tracking(1, ms(0), []);
    deadlines.adopt(&lease(7, 5_000));
    deadlines.note_grant(&lease(8, 5_000));
    assert_eq!(deadlines.len(), 1);
    deadlines.note_grant(&lease(9, 4_000));
    assert_eq!(deadlines.next_due(), Some(ms(14_000)));
}

#[test]
fn fewer_leases_are_revoked_together_if_they_have_many_keys() {
    for (keys, together) in [(0, 1000), (1, 1000), (10, 100), (5000, 64)] {
        let state = |id| Lease { keys, ..lease(id, 0) };
        let mut deadlines = tracking(1, ms(0), (0..2000).map(state));
        assert_eq!(deadlines.doom_due(ms(10_000), 1000, |id| Some(state(id))).len(), together);
    }
}

#[test]
fn unrenewed_lease_expires_at_its_deadline() {
    let state = |id| Some(lease(id, 0));
    let mut deadlines = tracking(1, ms(0), []);
    deadlines.learn(&lease(7, 0));
    assert_eq!(deadlines.next_due(), Some(ms(10_000)));
    assert!(deadlines.doom_due(ms(9_999), 10, state).is_empty());
    assert_eq!(deadlines.doom_due(ms(10_000), 10, state), [7]);
    assert_eq!(deadlines.renew(&lease(7, 0), ms(10_001)), Renewal::PendingRevocation);
    assert_eq!(deadlines.doom_due(ms(10_001), 10, state), [7], "the revocation is still pending");
    deadlines.forget(7);
    assert!(deadlines.is_empty() && deadlines.next_due().is_none());
}

#[test]
fn a_renewal_counts_from_its_own_time_and_never_shortens() {
    let state = |id| Some(lease(id, 0));
    let mut deadlines = tracking(1, ms(0), [lease(7, 0)]);
    assert_eq!(deadlines.renew(&lease(7, 0), ms(9_999)), Renewal::Renewed);
    assert!(deadlines.doom_due(ms(19_998), 10, state).is_empty());
    assert_eq!(deadlines.renew(&lease(7, 0), ms(1)), Renewal::Renewed);
    assert_eq!(deadlines.deadline(&lease(7, 0)), ms(19_999));
    assert_eq!(deadlines.doom_due(ms(19_999), 10, state), [7]);
}

#[test]
fn new_leader_extends_leases_renewed_in_memory() {
    let deadlines = tracking(2, ms(9_000), [lease(7, 0), lease(8, 5_000)]);
    assert_eq!(deadlines.deadline(&lease(7, 0)), ms(19_000));
    assert_eq!(deadlines.deadline(&lease(8, 5_000)), ms(19_000));
}

#[test]
fn new_leader_does_not_extend_logged_leases() {
    let logged = Lease { is_renewed_in_memory: false, ..lease(7, 0) };
    let deadlines = tracking(2, ms(9_000), [logged]);
    assert_eq!(deadlines.deadline(&logged), ms(10_000));
}

#[cfg(mokv_mutants)]
#[test]
#[should_panic(expected = "19")]
fn planted_new_leader_renews_all() {
    mokv_base::environment::mutants::activate(Some(mokv_base::environment::mutants::Mutant::NewLeaderRenewsAll));
    new_leader_does_not_extend_logged_leases();
}

/// A renewal can be applied while a revocation of the same lease is still in flight.
#[test]
fn lease_renewed_before_revocation_survives() {
    let mut deadlines = tracking(1, ms(0), [lease(7, 0)]);
    assert_eq!(deadlines.doom_due(ms(10_000), 10, |_| Some(lease(7, 0))), [7]);
    let renewed = lease(7, 9_990);
    deadlines.learn(&renewed);
    assert!(deadlines.doom_due(ms(19_989), 10, |_| Some(renewed)).is_empty());
    assert_eq!(deadlines.doom_due(ms(19_990), 10, |_| Some(renewed)), [7]);
}

#[test]
fn rejected_revocation_allows_renewal() {
    let state = |id| Some(lease(id, 0));
    let mut deadlines = tracking(1, ms(0), [lease(7, 0)]);
    assert_eq!(deadlines.doom_due(ms(10_000), 10, state), [7]);
    deadlines.spare(&[7]);
    assert_eq!(deadlines.renew(&lease(7, 0), ms(10_010)), Renewal::Renewed);
    assert!(deadlines.doom_due(ms(20_009), 10, state).is_empty());
}

#[test]
fn an_id_that_is_granted_again_is_another_lease() {
    let mut deadlines = tracking(1, ms(0), [lease(7, 0)]);
    let again = lease(7, 9_000);
    assert!(deadlines.doom_due(ms(10_000), 10, |_| Some(again)).is_empty());
    assert_eq!(deadlines.next_due(), Some(ms(19_000)));
    assert_eq!(deadlines.deadline(&again), ms(19_000));
    // A pending revocation must not block the renewal of a new lease with the same ID.
    assert_eq!(deadlines.doom_due(ms(19_000), 10, |_| Some(again)), [7]);
    assert_eq!(deadlines.renew(&lease(7, 19_500), ms(19_600)), Renewal::Renewed);
}

#[test]
fn revoked_leases_are_not_kept_for_ever() {
    let mut deadlines = tracking(1, ms(0), (0..100).map(|id| lease(id, 0)));
    deadlines.retain(|id| (id % 2 == 0).then(|| lease(id, 0)));
    assert_eq!(deadlines.len(), 50);
    assert!(deadlines.doom_due(ms(10_000), 100, |_| None).is_empty());
    assert!(deadlines.is_empty());
}

#[test]
fn pending_revocations_are_limited() {
    let state = |id| Some(lease(id, 0));
    let mut deadlines = tracking(1, ms(0), (0..100).map(|id| lease(id, 0)));
    assert_eq!(deadlines.doom_due(ms(10_000), 3, state), [0, 1, 2]);
    assert_eq!(deadlines.doom_due(ms(10_000), 3, state), [0, 1, 2]);
    assert_eq!(deadlines.renew(&lease(3, 0), ms(10_000)), Renewal::Renewed, "lease 3 is not being revoked yet");
    [0, 1, 2].into_iter().for_each(|id| deadlines.forget(id));
    assert_eq!(deadlines.doom_due(ms(10_000), 3, state), [4, 5, 6]);
}

/// One step in a randomly generated lease scenario.
#[derive(Debug, Clone)]
enum Step {
    Pass(u64),
    Grant(u64, u64),
    Revoke(u64),
    KeepAlive(u64),
    /// A new leader is elected after this many milliseconds without a leader.
    Elect(u64),
    /// The leader revokes expired leases. The revocation is applied (`Some(true)`), is rejected (`Some(false)`), or has
    /// an unknown outcome (`None`).
    Look(Option<bool>),
}

fn step() -> impl Strategy<Value = Step> {
    let id = 1..5_u64;
    prop_oneof![
        4 => (0..3_000_u64).prop_map(Step::Pass),
        2 => (id.clone(), 1..9_000_u64).prop_map(|(id, ttl)| Step::Grant(id, ttl)),
        1 => id.clone().prop_map(Step::Revoke),
        3 => id.prop_map(Step::KeepAlive),
        1 => (0..5_000_u64).prop_map(Step::Elect),
        4 => prop_oneof![Just(Some(true)), Just(Some(false)), Just(None)].prop_map(Step::Look),
    ]
}

/// Reference model of the lease lifetimes promised to clients.
#[derive(Default)]
struct Model {
    /// The leases in the store, by ID.
    leases: BTreeMap<u64, Lease>,
    /// The earliest real time at which each lease may expire, by lease ID.
    promised: BTreeMap<u64, u64>,
    real: u64,
    cluster_time: u64,
}

proptest! {
    #[test]
    fn no_lease_expires_early(steps in prop::collection::vec(step(), 1..120)) {
        let mut model = Model::default();
        let mut deadlines = tracking(1, ms(0), []);
        let mut term = 1;
        for step in steps {
            let now = ms(model.cluster_time);
            match step {
                Step::Pass(millis) => (model.real, model.cluster_time) = (model.real + millis, model.cluster_time + millis),
                Step::Grant(id, ttl) if !model.leases.contains_key(&id) => {
                    let ttl = Duration::from_millis(ttl);
                    let lease = Lease { id, ttl, deadline: now + ttl, is_renewed_in_memory: true, keys: 0 };
                    model.leases.insert(id, lease);
                    model.promised.insert(id, model.real + u64::try_from(ttl.as_millis()).unwrap());
                    deadlines.learn(&lease);
                }
                Step::Grant(..) => {}
                Step::Revoke(id) => { model.leases.remove(&id); }
                Step::KeepAlive(id) => {
                    let Some(lease) = model.leases.get(&id) else { continue };
                    if deadlines.renew(lease, now) == Renewal::Renewed {
                        model.promised.insert(id, model.real + u64::try_from(lease.ttl.as_millis()).unwrap());
                    }
                }
                Step::Elect(outage) => {
                    // Advance only real time, because cluster time pauses while there is no leader.
                    (model.real, term) = (model.real + outage, term + 1);
                    deadlines = tracking(term, now, model.leases.values().copied());
                }
                Step::Look(fate) => {
                    let doomed = deadlines.doom_due(now, 2, |id| model.leases.get(&id).copied());
                    prop_assert!(doomed.len() <= 2);
                    for id in &doomed {
                        if model.leases.contains_key(id) {
                            prop_assert!(model.promised[id] <= model.real, "lease {id} ends early");
                        }
                    }
                    match fate {
                        Some(true) => doomed.iter().for_each(|id| {
                            model.leases.remove(id);
                            deadlines.forget(*id);
                        }),
                        Some(false) => deadlines.spare(&doomed),
                        None => {}
                    }
                }
            }
        }
        // Check that every lease eventually expires.
        let end = ms(model.cluster_time + 20_000);
        for _ in 0..10 {
            for id in deadlines.doom_due(end, 2, |id| model.leases.get(&id).copied()) {
                model.leases.remove(&id);
                deadlines.forget(id);
            }
        }
        prop_assert!(model.leases.is_empty() && deadlines.is_empty());
    }
}
