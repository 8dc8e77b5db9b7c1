//! Simulates a crash at every disk operation. Recovery must keep all acknowledged writes and never return data that was
//! not written.

use mokv_base::environment::disk::crash_points::CrashPoints;

use super::workload::{History, Steps, Workload};
use super::*;

/// Number of workload steps, chosen to produce more than `CALLS_MIN` disk operations.
const STEPS: usize = 200;
const CALLS_MIN: usize = 300;

/// Runs a workload and records disk images. Image `n` is the state of the disk after `n` operations.
async fn run(seed: u64, steps: usize) -> (History, Steps, Vec<SimDisk>) {
    let disk = SimDisk::default();
    disk.record();
    let mut workload = Workload::open(&disk, seed).await.expect("open");
    for _ in 0..steps {
        workload.step().await.expect("no fault was injected");
    }
    workload.close().await.expect("close");
    (workload.history, workload.steps, disk.recorded())
}

/// Returns disk states that could result from a crash at this point.
fn crashes(disk: &SimDisk) -> Vec<SimDisk> {
    CrashPoints::new(0).crashes(disk)
}

async fn recovered(disk: &SimDisk) -> (Log, Contents, Option<LogId>) {
    let mut log = open(disk).await.expect("the log should open after a crash");
    let (found, committed) = (contents(&log).await, log.read_committed().await.expect("committed"));
    assert!(!disk.paths().iter().any(|path| path.extension().is_some_and(|end| end == "tmp")));
    (log, found, committed)
}

/// Checks that a recovered log accepts and persists a new entry.
///
/// The new entry has the same size as the first lost entry. Any stale records that recovery failed to clear would then
/// line up after it and be detected.
async fn goes_on(disk: &SimDisk, log: Log, mut found: Contents, history: &History) {
    let next = log.last().map_or(0, |last| last.index + 1);
    let mut requested = history.states.iter().flat_map(|state| &state.entries);
    let lost = requested.find(|entry| entry.log_id.index == next).map(|entry| &entry.payload);
    let len = match lost {
        Some(openraft::EntryPayload::Normal(batch)) => batch.encoded().len(),
        _ => 900,
    };
    let new = entry(99, next, len);
    append(&log, vec![new.clone()]).await;
    log.close().await.expect("close");
    found.entries.push(new);
    assert_eq!(recovered(&disk.crash(|_| false)).await.1, found);
}

#[tokio::test]
async fn crash_at_any_operation_recovers_a_valid_state() {
    let mut points = CrashPoints::new(1);
    for seed in 0..4 {
        let (history, steps, images) = run(seed, STEPS).await;
        assert!(images.len() > CALLS_MIN, "{} calls", images.len());
        let Steps { appends, votes, commits, truncations, purges, reopenings, kills, rotations } = steps;
        let rarest = [appends, votes, commits, truncations, purges, reopenings, kills, rotations].into_iter().min();
        assert!(rarest >= Some(2) && rotations >= 10, "{steps:?}");
        for (calls, image) in images.iter().enumerate() {
            for crash in points.crashes(image) {
                let (log, found, committed) = recovered(&crash).await;
                history.check(calls, &found, committed);
                goes_on(&crash, log, found, &history).await;
            }
            let killed = image.copy();
            let (log, found, committed) = recovered(&killed).await;
            history.check(calls, &found, committed);
            goes_on(&killed, log, found, &history).await;
        }
    }
    points.report("log", 50_000, 0);
}

/// A killed process may leave unsynced directory entries. The next process must sync them before it acknowledges writes
/// to those files.
#[tokio::test]
async fn writes_after_kill_and_restart_survive_crash() {
    let (_, _, images) = run(3, STEPS).await;
    for image in images {
        let (log, mut found, _) = recovered(&image).await;
        // Block the creation of new segments, because their directory sync would hide a missing sync in recovery.
        image.stall_growth(true);
        let new = entry(99, log.last().map_or(0, |last| last.index + 1), 3000);
        append(&log, vec![new.clone()]).await;
        found.entries.push(new);
        image.stall_growth(false);
        assert_eq!(recovered(&image.crash(|_| false)).await.1, found);
    }
}

/// Crashes at every fourth disk operation of a workload, then crashes again at every operation during recovery.
#[tokio::test]
async fn a_crash_during_recovery_changes_nothing() {
    let mut points = CrashPoints::new(7);
    let (_, _, images) = run(7, STEPS).await;
    for image in images.iter().step_by(4) {
        for crash in points.crashes(image) {
            crash.record();
            let found = recovered(&crash).await.1;
            for during in crash.recorded() {
                for second in points.second_crashes(&during) {
                    assert_eq!(recovered(&second).await.1, found);
                }
            }
        }
    }
    points.report("log, recovery from a crash", 3_000, 80_000);
}

/// Kills the process without losing the page cache, then simulates a power loss at every disk operation during
/// recovery.
#[tokio::test]
async fn crash_during_recovery_from_kill_keeps_acknowledged_writes() {
    let mut points = CrashPoints::new(8);
    for seed in 8..10 {
        let (history, _, images) = run(seed, STEPS).await;
        for (calls, killed) in images.iter().enumerate() {
            killed.record();
            let found = recovered(killed).await.1;
            let during = killed.recorded();
            for image in &during {
                for second in points.second_crashes(image) {
                    let (_, found, committed) = recovered(&second).await;
                    history.check(calls, &found, committed);
                }
            }
            let after = during.last().expect("images");
            for crash in crashes(after) {
                assert_eq!(recovered(&crash).await.1, found, "recovered data should survive a later crash");
            }
        }
    }
    points.report("log, recovery from a kill", 0, 40_000);
}
