//! Crash tests for the identity file. They inject a power loss, a process kill or an I/O error at every disk operation.
//! The file must be either complete or absent, and acknowledged changes must survive.

use std::io;
use std::path::Path;
use std::sync::Arc;

use mokv_base::environment::disk::crash_points::CrashPoints;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_base::types::{NodeAddress, NodeId};
use mokv_raft::identity::promise::{InitialMember, Proposal};
use mokv_raft::identity::{DataDir, FILE, Identity, IdentityError};
use mokv_raft::log::{Log, LogOptions};

use super::core::{BootstrapRequest, LocalNode, Mode, Step, take};

const DIR: &str = "/data";
const OTHER_CLUSTER: &str = "ffffffffffffffffffffffffffffffff";
const CLUSTER: &str = "0f2c9a4be67d4c5e9a3b1d2c4e5f6071";

/// Opens the data directory as a simulated process. `process` seeds the RNG, so each process gets different random
/// numbers.
async fn open_as(disk: &SimDisk, process: u64, name: &str) -> Result<DataDir, IdentityError> {
    DataDir::open(&Tasks::new(process, DiskTasks::Inline), Arc::new(disk.clone()), DIR.into(), name).await
}

/// An identity that was acknowledged as durable after `calls` disk operations.
struct Promise {
    calls: usize,
    identity: Identity,
}

/// Simulates a peer that requests this node's promise to join the proposed cluster `cluster_id`.
async fn ask_for_promise(dir: &DataDir, cluster_id: &str) -> Result<(), IdentityError> {
    let me = LocalNode { name: "first".into(), rpc_addr: "first:1".into(), mode: Mode::Expect(2), restores: false };
    let Identity { node_id, pledge, .. } = dir.identity();
    let node = NodeAddress { id: node_id, name: me.name.clone(), rpc_addr: me.rpc_addr.clone() };
    let ours = InitialMember { node, turn: pledge.turn };
    let node = NodeAddress { id: 7, name: "other".into(), rpc_addr: "other:1".into() };
    let other = InitialMember { node, turn: 3 };
    let proposal = Proposal { cluster_id: cluster_id.into(), initial_members: vec![ours, other] };
    dir.amend(|identity| take(&me, identity, BootstrapRequest::Promise(proposal), false)).await
}

/// Simulates four runs of a node on the same disk. Returns early if an identity operation fails.
///
/// 1. The node creates its identity and log. It agrees to form a cluster, but the attempt is abandoned.
/// 2. The node forms a different cluster.
/// 3. The node starts under a new name.
/// 4. The node starts under a longer name.
async fn live(disk: &SimDisk, promises: &mut Vec<Promise>) -> Result<(), IdentityError> {
    for (process, name) in [(1, "first"), (2, "first"), (3, "second"), (4, "a name that is longer than the others")] {
        let dir = open_as(disk, process, name).await?;
        promises.push(Promise { calls: disk.calls(), identity: dir.identity() });
        dir.begin_start().await?;
        promises.push(Promise { calls: disk.calls(), identity: dir.identity() });
        let log_options = LogOptions { segment_bytes: 4096, cache_bytes_max: 0 };
        let tasks = Tasks::new(process, DiskTasks::Inline);
        if let Ok(log) = Log::open(&tasks, Arc::new(disk.clone()), dir.log_dir(), log_options).await {
            log.close().await.ok();
        }
        if process <= 2 {
            let cluster_id = if process == 1 { OTHER_CLUSTER } else { CLUSTER };
            ask_for_promise(&dir, cluster_id).await?;
            promises.push(Promise { calls: disk.calls(), identity: dir.identity() });
            let before = dir.identity();
            let step = if process == 1 { Step::Release } else { Step::Form };
            dir.amend(|identity| step.carry_out(&before, identity)).await?;
            promises.push(Promise { calls: disk.calls(), identity: dir.identity() });
        }
        dir.close().await;
    }
    Ok(())
}

/// Opens the directory after a crash at disk operation `calls`, and asserts that all acknowledged identity changes
/// survived.
async fn check(disk: &SimDisk, calls: usize, promises: &[Promise]) -> Identity {
    let found = open_as(disk, 99, "first").await.expect("a crash leaves a directory that opens").identity();
    assert!(found.cluster_id.as_deref().is_none_or(|id| id == CLUSTER), "{found:?}");
    if let Some(promise) = promises.iter().rfind(|promise| promise.calls <= calls) {
        assert_eq!(found.node_id, promise.identity.node_id, "after {calls} calls");
        assert!(promise.identity.cluster_id.is_none() || found.cluster_id.is_some(), "after {calls} calls");
        // `turn` counts the node's decisions on proposals to form a cluster. A crash must never decrease it.
        assert!(found.pledge.turn >= promise.identity.pledge.turn, "after {calls} calls");
        // Once a node start has been persisted, a crash must not erase it, because peers may already know about it.
        found.incarnations.check_after(promise.identity.incarnations.start()).expect("a start is counted for ever");
    }
    found
}

/// Asserts that the recovered bootstrap state matches either the last acknowledged change or the change in progress
/// during the crash.
fn check_promise(found: &Identity, calls: usize, promises: &[Promise]) {
    let is_found = |promise: &Promise| {
        (&promise.identity.cluster_id, &promise.identity.pledge) == (&found.cluster_id, &found.pledge)
    };
    let last = promises.iter().rfind(|promise| promise.calls <= calls);
    let next = promises.iter().find(|promise| promise.calls > calls);
    assert!(last.is_none_or(is_found) || next.is_some_and(is_found), "after {calls} calls: {found:?}");
}

async fn recorded_lives() -> (Vec<SimDisk>, Vec<Promise>) {
    let (disk, mut promises) = (SimDisk::default(), Vec::new());
    disk.record();
    live(&disk, &mut promises).await.expect("a disk that works");
    let ids: Vec<NodeId> = promises.iter().map(|promise| promise.identity.node_id).collect();
    assert_eq!(ids, vec![ids[0]; 12]);
    let promised: Vec<bool> = promises.iter().map(|promise| promise.identity.pledge.promise.is_some()).collect();
    let (no, yes) = (false, true);
    assert_eq!(promised, [no, no, yes, no, no, no, yes, yes, yes, yes, yes, yes]);
    (disk.recorded(), promises)
}

#[tokio::test]
async fn identity_write_is_atomic_across_crashes() {
    let mut points = CrashPoints::new(1);
    let (images, promises) = recorded_lives().await;
    for (calls, image) in images.iter().enumerate() {
        for crash in points.crashes(image) {
            crash.record();
            let found = check(&crash, calls, &promises).await;
            check_promise(&found, calls, &promises);
            for during in crash.recorded() {
                for second in points.second_crashes(&during) {
                    check(&second, calls, &promises).await;
                }
            }
            assert_eq!(check(&crash.crash(|_| false), calls, &promises).await, found);
        }
    }
    points.report("identity", 200, 2_000);
}

/// A killed process can leave an identity file that is visible but not yet synced. Once a restarted node has read that
/// identity, it must survive a power loss, because peers may have seen it.
#[tokio::test]
async fn identity_read_after_kill_survives_power_loss() {
    let mut points = CrashPoints::new(2);
    let (images, promises) = recorded_lives().await;
    for (calls, killed) in images.iter().enumerate() {
        let restarted = killed.copy();
        let found = check(&restarted, calls, &promises).await;
        for crash in points.crashes(&restarted) {
            assert_eq!(check(&crash, calls, &promises).await, found, "after {calls} calls");
        }
        // Let the node continue and create its log. The directory must still open after another crash.
        let mut later = Vec::new();
        live(&restarted, &mut later).await.expect("a disk that works");
        for crash in points.crashes(&restarted) {
            assert_eq!(check(&crash, calls, &promises).await.node_id, found.node_id);
        }
    }
    points.report("identity, after a kill", 100, 0);
}

#[tokio::test]
async fn identity_survives_any_io_error() {
    let mut points = CrashPoints::new(3);
    let calls = recorded_lives().await.0.len() - 1;
    for kind in [io::ErrorKind::Other, io::ErrorKind::StorageFull] {
        for call in 0..calls {
            let (disk, mut promises) = (SimDisk::default(), Vec::new());
            disk.fail_call(call, kind);
            // The run may succeed or fail, depending on whether the injected error hits the log or the identity file.
            // Only the state left on disk matters, so ignore the result.
            live(&disk, &mut promises).await.ok();
            let calls = disk.calls();
            for crash in points.crashes(&disk) {
                check(&crash, calls, &promises).await;
            }
            check(&disk.copy(), calls, &promises).await;
        }
    }
    points.report("identity, any call fails", 100, 0);
}

#[tokio::test]
async fn full_disk_leaves_identity_unchanged() {
    let full = SimDisk::default();
    let id = open_as(&full, 1, "first").await.expect("new").identity().node_id;
    let (before, file) = (full.used(), Path::new(DIR).join(FILE));
    let text = full.content(&file);
    for room in 0..text.len() + CLUSTER.len() {
        let disk = full.copy();
        disk.set_capacity(Some(before + room));
        let dir = open_as(&disk, 2, "first").await.expect("there is nothing to write");
        let error = dir.set_cluster_id(CLUSTER).await.expect_err("no room");
        assert!(matches!(&error, IdentityError::Io { path, .. } if *path == file), "{error}");
        assert_eq!((disk.content(&file), dir.identity().cluster_id.clone()), (text.clone(), None));
        disk.set_capacity(None);
        dir.set_cluster_id(CLUSTER).await.expect("there is room");
        assert_eq!(check(&disk.crash(|_| false), 0, &[]).await.node_id, id);
    }
}

#[tokio::test]
async fn corrupt_identity_is_rejected_with_its_path() {
    let disk = SimDisk::default();
    open_as(&disk, 1, "first").await.expect("new").set_cluster_id(CLUSTER).await.expect("cluster");
    let file = Path::new(DIR).join(FILE);
    let text = disk.content(&file);
    let refused = async |change: &dyn Fn(&mut Vec<u8>)| {
        let disk = disk.copy();
        disk.edit(&file, |bytes| change(bytes));
        let changed = disk.content(&file);
        let error = open_as(&disk, 2, "first").await.err().expect("refused");
        let is_named = match &error {
            IdentityError::Damaged { path, .. } | IdentityError::NewerVersion { path, .. } => *path == file,
            _ => false,
        };
        assert!(is_named, "{error}");
        assert_eq!(disk.content(&file), changed, "nothing was changed");
    };
    for bit in 0..text.len() * 8 {
        refused(&|bytes| bytes[bit / 8] ^= 1 << (bit % 8)).await;
    }
    for len in 0..text.len() {
        refused(&|bytes| bytes.truncate(len)).await;
    }
}

/// Replacing a node's identity is atomic. After a crash, the directory has either the old or the new identity.
#[tokio::test]
async fn identity_replacement_is_atomic() {
    let mut points = CrashPoints::new(4);
    let disk = SimDisk::default();
    let dir = open_as(&disk, 1, "first").await.expect("new");
    dir.set_cluster_id(CLUSTER).await.expect("cluster");
    let tasks = Tasks::new(1, DiskTasks::Inline);
    let log = Log::open(&tasks, Arc::new(disk.clone()), dir.log_dir(), LogOptions::default());
    log.await.expect("log").close().await.expect("closed");
    let (old, old_file) = (dir.identity(), disk.content(&Path::new(DIR).join(FILE)));
    disk.record();
    dir.start_anew().await.expect("a disk that works");
    let new = dir.identity();
    assert!(new.node_id != old.node_id && new.cluster_id.is_none() && new.name == old.name);
    assert_ne!(dir.log_dir(), Path::new(DIR).join("log"), "a log of its own");
    dir.close().await;
    let images = disk.recorded();
    let last = images.len() - 1;
    for (calls, image) in images.iter().enumerate() {
        for crash in points.crashes(image) {
            let found = open_as(&crash, 2, "first").await.expect("it opens").identity();
            assert!(found == old && calls < last || found == new, "after {calls} calls: {found:?}");
        }
    }
    assert_eq!(disk.content(&Path::new(DIR).join("identity-1")), old_file, "the old identity is kept");
    points.report("a new node in the directory", 10, 0);
}
