//! Runs a fixed range of random seeds, plus seeds that have found bugs in the past.

use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use mokv_sim::cluster::note_panics;
use mokv_sim::run::run_seed;

/// The first seed of the tested range.
const FIRST: u64 = 200_000;

const SEEDS: u64 = 100;

/// Seeds that have found server bugs in the past. Changes to the simulator alter what a seed does, so each bug also has
/// its own regression test.
const ONCE_BROKEN: [u64; 4] = [216, 1612, 1695, 1967];

/// Seeds in which a read fails with `REVISION_NOT_REACHED`. Only about one seed in 70 does that.
const WITH_LAGGING_READ: [u64; 3] = [200_151, 200_211, 200_300];

/// Events that must occur in at least one run. This guards against the simulator silently losing coverage.
const EXPECTED: [&str; 42] = [
    "rpc.Get",
    "rpc.Set",
    "rpc.Delete",
    "rpc.List",
    "rpc.GetServers",
    "rpc.OpenSession",
    "rpc.Watch",
    "rpc.etcd Watch",
    "peer.Append",
    "peer.Vote",
    "peer.PreVote",
    "peer.Snapshot",
    "peer.Forward",
    "peer.Confirm",
    "forward placed",
    "check.read lease",
    "peer.Admin",
    "peer.Identify",
    "peer.Adopt",
    "peer.TransferLeader",
    "admin.Ok",
    "error.NO_LEADER",
    "error.OUTCOME_UNKNOWN",
    "error.READ_TIMEOUT",
    "error.REVISION_NOT_REACHED",
    "error.DISK_FULL",
    "error.QUOTA_EXCEEDED",
    "error.PREFIX_FULL",
    "error.UNAVAILABLE",
    "redis.ok",
    "client.retry",
    "client.timeout",
    "client.answer lost",
    "client.connection lost",
    "client.connection refused",
    "fault.duplicate append",
    "ended by itself",
    "leaders",
    "check.durable on a majority",
    "check.lasting fault",
    "check.several pages",
    "check.versions kept",
];

#[test]
fn random_seeds_violate_no_invariant() {
    note_panics();
    let seeds: Vec<u64> = ONCE_BROKEN.into_iter().chain(WITH_LAGGING_READ).chain(FIRST..FIRST + SEEDS).collect();
    let (next, reports) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    thread::scope(|threads| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZeroUsize::get) {
            threads.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let report = run_seed(*seed, false);
                    reports.lock().expect("reports").push(report);
                }
            });
        }
    });
    let reports = reports.into_inner().expect("reports");
    assert_eq!(reports.len(), seeds.len());
    let broken = reports.iter().filter_map(|report| {
        let violation = report.violation.as_ref()?;
        Some(format!("seed {}: {violation}\nagain: make sim SEED={}\n", report.seed, report.seed))
    });
    assert_eq!(broken.collect::<String>(), "");

    let faults = mokv_sim::plan::Fault::ALL.map(|fault| format!("fault.{fault:?}"));
    let expected = EXPECTED.iter().map(|what| (*what).to_owned()).chain(faults);
    let missing: Vec<String> =
        expected.filter(|what| !reports.iter().any(|report| report.counts.contains_key(what))).collect();
    assert!(missing.is_empty(), "never seen: {missing:?}");
}
