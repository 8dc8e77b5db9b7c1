//! Tests that snapshots round-trip between the store and the disk, and that incomplete snapshots are never used.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::disk::{Disk, OpenMode, OsDisk};
use mokv_base::environment::runtime::{DiskTasks, Tasks};
use mokv_proto::internal::{LogId, Pair, Session, SnapshotHead};
use mokv_store::command::{self, Command, RequestId};
use mokv_store::{ClusterTime, Position, StateHash, Store};
use prost::Message;

use super::codec::{Encoder, Problem};
use super::*;

mod crash;

const CLUSTER: &str = "cluster";
const TERM: u64 = 3;

/// A node's snapshot directory on a simulated disk.
struct Node {
    tasks: Tasks,
    disk: SimDisk,
    dir: PathBuf,
}

impl Node {
    fn on(disk: SimDisk) -> Self {
        Self { tasks: Tasks::new(1, DiskTasks::Inline), disk, dir: "/data/snapshots".into() }
    }

    async fn open(&self) -> Snapshots {
        Snapshots::open(&self.tasks, Arc::new(self.disk.clone()), self.dir.clone()).await.expect("open")
    }

    async fn names(&self) -> Vec<String> {
        self.disk.list(&self.dir).await.expect("list")
    }

    /// Waits for background tasks to finish, then lists the snapshot directory.
    async fn names_at_rest(&self) -> Vec<String> {
        // The simulated disk never blocks, so a fixed number of yields is enough for all tasks to finish.
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
        self.names().await
    }

    fn path(&self, info: &SnapshotInfo) -> PathBuf {
        self.dir.join(info.name())
    }
}

/// Creates a node with an empty snapshot directory.
async fn new_node() -> (Node, Snapshots) {
    let node = Node::on(SimDisk::default());
    let snapshots = node.open().await;
    (node, snapshots)
}

/// Applies commands as the next log entry.
fn apply(store: &Store, commands: Vec<Command>) {
    store.apply(next_position(store), ClusterTime::default(), &commands).expect("apply");
}

fn next_position(store: &Store) -> Position {
    Position { term: TERM, index: store.stats().applied.map_or(1, |applied| applied.index + 1) }
}

/// Builds a store with `pairs` keys, a membership, and sessions with cached responses.
fn store_of(pairs: u64) -> Store {
    let store = Store::new();
    apply(&store, vec![command::open_session(), command::open_session()]);
    let id = |sequence| RequestId { client_id: 1, sequence, first_unanswered: 1 };
    let set = |n: u64| command::set(format!("key-{n:06}"), vec![n as u8; 100]);
    apply(&store, (1..4).map(|n| Command { id: Some(id(n)), ..set(n) }).collect());
    apply(&store, (1..pairs).map(set).collect());
    apply(&store, vec![command::set("last", "value"), command::set("deleted", ""), command::delete("deleted")]);
    store.apply_membership(next_position(&store), Bytes::from_static(b"membership"), &[]);
    store
}

async fn write(snapshots: &Snapshots, store: &Store) -> Result<SnapshotInfo, SnapshotError> {
    snapshots.write(store.checkpoint().expect("something was applied"), CLUSTER).await
}

/// Returns the store's metadata and sessions, for comparing a restored store with the original.
fn content(store: &Store) -> (SnapshotHead, Vec<Session>) {
    let checkpoint = store.checkpoint().expect("something was applied");
    (checkpoint.head(CLUSTER), checkpoint.sessions().collect())
}

async fn load(snapshots: &Snapshots, info: &SnapshotInfo) -> Result<Store, SnapshotError> {
    let store = Store::new();
    store.replace(snapshots.load(info).await?);
    Ok(store)
}

/// Reads all chunks of a snapshot.
async fn read_all(mut reader: SnapshotReader) -> Result<Vec<Bytes>, SnapshotError> {
    let mut chunks = Vec::new();
    while let Some(chunk) = reader.next_chunk().await? {
        chunks.push(chunk);
    }
    Ok(chunks)
}

async fn receive(snapshots: &Snapshots, bytes: &[u8], size: u64) -> Result<SnapshotInfo, SnapshotError> {
    let mut receiver = snapshots.receiver(size)?;
    for chunk in bytes.chunks(1_000) {
        receiver.write(Bytes::copy_from_slice(chunk)).await?;
    }
    receiver.finish(size).await
}

#[tokio::test]
async fn snapshot_round_trips() {
    let dir = tempfile::tempdir().expect("directory");
    let dir = dir.path().join("snapshots");
    let tasks = Tasks::new(1, DiskTasks::Threads);
    let open = || Snapshots::open(&tasks, Arc::new(OsDisk), dir.clone());

    // Use enough data to span several blocks, syncs and chunks, and include a value larger than one block.
    let store = store_of(60_000);
    apply(&store, vec![command::set("large", vec![7; 1 << 20])]);
    let info = write(&open().await.expect("open"), &store).await.expect("write");
    assert_eq!(info.last_log_id, LogId { term: TERM, index: 6 });

    let reopened = open().await.expect("open");
    assert_eq!(reopened.all(), [info]);
    let loaded = load(&reopened, &info).await.expect("load");
    assert_eq!(content(&loaded), content(&store));
    assert_eq!(loaded.stats().state_hash, store.stats().state_hash);
    assert_eq!(loaded.get(b"large"), store.get(b"large"));
    assert_eq!(reopened.head(&info).await.expect("head"), content(&store).0);
}

#[tokio::test]
async fn snapshot_is_isolated_from_concurrent_writes() {
    let (_node, snapshots) = new_node().await;
    let store = store_of(5_000);
    let before = content(&store);
    let writing = write(&snapshots, &store);
    let overwriting = async {
        for round in 0..50 {
            let keys = (0..100).map(|n| format!("key-{:06}", (round * 997 + n * 37) % 5_000));
            let change = |key| if round % 3 == 0 { command::delete(key) } else { command::set(key, "new") };
            apply(&store, keys.map(change).collect());
            tokio::task::yield_now().await;
        }
    };
    let (info, ()) = futures_util::future::join(writing, overwriting).await;
    assert_ne!(content(&store), before);
    let loaded = load(&snapshots, &info.expect("write")).await.expect("load");
    assert_eq!(content(&loaded), before);
    assert_eq!(store.stats().pins, 0);
}

#[tokio::test]
async fn the_last_two_are_kept_and_leftovers_removed() {
    let (node, snapshots) = new_node().await;
    let store = store_of(10);
    let mut infos = Vec::new();
    for _ in 0..4 {
        apply(&store, vec![command::set("key", "value")]);
        infos.push(write(&snapshots, &store).await.expect("write"));
        assert_eq!(snapshots.latest(), infos.last().copied());
    }
    assert_eq!(snapshots.all(), [infos[3], infos[2]]);
    assert_eq!(node.names().await, [infos[2].name(), infos[3].name()]);
    let gone = snapshots.load(&infos[1]).await.expect_err("removed");
    assert!(matches!(gone, SnapshotError::Gone(path) if path == node.path(&infos[1])));

    // Create crash leftovers, which must be deleted, and unrelated files, which must be kept.
    let third = node.disk.content(&node.path(&infos[3]));
    for name in ["7.tmp", "notes.txt", "1-2.snap", &infos[0].name()] {
        let file = node.disk.open(&node.dir.join(name), OpenMode::CreateNew).await.expect("create");
        file.write_at(0, &third).await.expect("write");
    }
    let snapshots = node.open().await;
    assert_eq!(snapshots.all(), [infos[3], infos[2]]);
    assert_eq!(node.names().await, [&infos[2].name(), &infos[3].name(), "1-2.snap", "notes.txt"]);
}

#[tokio::test]
async fn outdated_snapshot_is_loadable_after_receipt() {
    let (node, snapshots) = new_node().await;
    let store = store_of(10);
    let late = write(&snapshots, &store).await.expect("write");
    let bytes = node.disk.content(&node.path(&late));
    let mut newer = Vec::new();
    for _ in 0..2 {
        apply(&store, vec![command::set("key", "value")]);
        newer.push(write(&snapshots, &store).await.expect("write"));
    }
    assert_eq!(snapshots.all(), [newer[1], newer[0]]);
    assert_eq!(receive(&snapshots, &bytes, late.size).await.expect("receive"), late);
    load(&snapshots, &late).await.expect("load");
    assert_eq!(snapshots.latest(), Some(newer[1]));
}

#[tokio::test]
async fn transfers_snapshot_between_nodes() {
    let (_sender, sending) = new_node().await;
    let (receiver, receiving) = new_node().await;
    let store = store_of(20_000);
    let info = write(&sending, &store).await.expect("write");
    let mut reader = sending.reader(&info).await.expect("reader");
    assert_eq!(reader.size(), info.size);
    // Write two newer snapshots, so that the snapshot being sent is deleted mid-transfer.
    for _ in 0..2 {
        apply(&store, vec![command::set("key", "value")]);
        write(&sending, &store).await.expect("write");
    }
    assert!(!sending.all().contains(&info));

    let mut receiver_side = receiving.receiver(0).expect("receiver");
    while let Some(chunk) = reader.next_chunk().await.expect("chunk") {
        assert!(chunk.len() <= 1 << 20);
        assert_eq!(receiving.latest(), None);
        receiver_side.write(chunk).await.expect("write");
    }
    assert_eq!(receiver_side.finish(info.size).await.expect("finish"), info);
    assert_eq!(receiving.all(), [info]);
    let loaded = load(&receiving, &info).await.expect("load");
    assert_eq!(content(&loaded), content(&store_of(20_000)));
    assert_eq!(receiver.names().await, [info.name()]);
}

#[tokio::test]
async fn damaged_transfers_are_refused_and_leave_nothing() {
    let (node, snapshots) = new_node().await;
    let info = write(&snapshots, &store_of(100)).await.expect("write");
    let bytes = node.disk.content(&node.path(&info));
    let (other, receiving) = new_node().await;

    let mut flipped = bytes.clone();
    flipped[5_000] ^= 1;
    let refused = receive(&receiving, &flipped, info.size).await.expect_err("flipped");
    assert!(matches!(refused, SnapshotError::Invalid(DecodeError { problem: Problem::Checksum, .. })), "{refused}");
    let cut = &bytes[..bytes.len() - 1];
    let refused = receive(&receiving, cut, cut.len() as u64).await.expect_err("cut");
    assert!(matches!(refused, SnapshotError::Invalid(DecodeError { problem: Problem::Cut, .. })), "{refused}");
    let refused = receive(&receiving, &bytes, info.size + 1).await.expect_err("less than announced");
    assert!(matches!(refused, SnapshotError::WrongSize { .. }), "{refused}");

    let mut dropped = receiving.receiver(0).expect("receiver");
    dropped.write(bytes.into()).await.expect("write");
    drop(dropped);
    assert_eq!(other.names_at_rest().await, Vec::<String>::new());
    assert_eq!(receiving.all(), []);
}

#[tokio::test]
async fn cancelled_snapshot_leaves_no_files() {
    let (node, snapshots) = new_node().await;
    let store = store_of(10);
    // Add far more data than the write queue holds, so that the snapshot is still in progress when its file appears.
    apply(&store, (0..64).map(|n| command::set(format!("large {n}"), vec![n; 512 << 10])).collect());
    let mut writing = Box::pin(write(&snapshots, &store));
    while node.names().await.is_empty() {
        assert!(futures_util::poll!(writing.as_mut()).is_pending());
        tokio::task::yield_now().await;
    }
    drop(writing);
    assert_eq!(node.names_at_rest().await, Vec::<String>::new());
    assert_eq!((snapshots.all(), store.stats().pins), (vec![], 0));
}

#[tokio::test]
async fn corruption_is_reported_and_previous_snapshot_loads() {
    let (node, snapshots) = new_node().await;
    let store = store_of(100);
    let older = write(&snapshots, &store).await.expect("write");
    apply(&store, vec![command::set("key", "value")]);
    let newer = write(&snapshots, &store).await.expect("write");
    node.disk.edit(&node.path(&newer), |bytes| bytes[9_000] ^= 1);

    let snapshots = node.open().await;
    assert_eq!(snapshots.all(), [newer, older]);
    let error = snapshots.load(&newer).await.expect_err("damaged");
    let message = error.to_string();
    assert!(message.contains(&newer.name()) && message.contains("at offset"), "{message}");
    assert!(matches!(error, SnapshotError::Damaged { problem: DecodeError { problem: Problem::Checksum, .. }, .. }));
    let error = read_all(snapshots.reader(&newer).await.expect("reader")).await.expect_err("damaged");
    assert!(matches!(error, SnapshotError::Damaged { .. }));
    load(&snapshots, &older).await.expect("load");

    node.disk.edit(&node.path(&newer), |bytes| bytes.truncate(9_000));
    let error = node.open().await.load(&newer).await.expect_err("cut");
    assert!(
        matches!(&error, SnapshotError::Damaged { problem, .. } if *problem == DecodeError { offset: 9_000, problem: Problem::Cut }),
        "{error}"
    );
}

/// After its first MiB, a file is loaded block by block instead of in chunks.
#[tokio::test]
async fn damage_near_the_end_of_a_large_snapshot_is_reported() {
    let (node, snapshots) = new_node().await;
    let info = write(&snapshots, &store_of(16_000)).await.expect("write");
    let (path, size) = (node.path(&info), info.size as usize);
    let whole = node.disk.content(&path);
    let problem_of = async |damaged: Vec<u8>| {
        node.disk.edit(&path, |bytes| *bytes = damaged);
        match snapshots.load(&info).await {
            Err(SnapshotError::Damaged { problem, .. }) => problem,
            other => panic!("expected damage, but got {other:?}"),
        }
    };
    // The end block has 9 bytes. Cut inside it, right before it, and inside the last two blocks of pairs.
    for len in [1, 4, 5, 9, 10, 300_000].map(|missing| size - missing) {
        assert_eq!(problem_of(whole[..len].to_vec()).await, DecodeError { offset: len as u64, problem: Problem::Cut });
    }
    for extra in [1, 5, 20] {
        let problem = problem_of([whole.clone(), vec![0; extra]].concat()).await;
        assert_eq!(problem, DecodeError { offset: info.size, problem: Problem::BytesAfterEnd });
    }
    let mut flipped = whole.clone();
    flipped[size - 300_000] ^= 1;
    assert_eq!(problem_of(flipped).await.problem, Problem::Checksum);
}

#[tokio::test]
async fn loading_leaves_nothing_in_the_page_cache() {
    let (node, snapshots) = new_node().await;
    let info = write(&snapshots, &store_of(12_000)).await.expect("write");
    assert!((1 << 20..2 << 20).contains(&info.size), "the test needs a snapshot of 1 to 2 MiB");
    let before = node.disk.evicted_bytes(&node.path(&info));
    snapshots.load(&info).await.expect("load");
    let evicted = node.disk.evicted_bytes(&node.path(&info)) - before;
    assert_eq!(evicted, (1 << 20) + info.size, "one call for the first MiB, and one for the whole file");
}

#[tokio::test]
async fn a_renamed_snapshot_is_refused() {
    let (node, snapshots) = new_node().await;
    let info = write(&snapshots, &store_of(10)).await.expect("write");
    let renamed = SnapshotInfo { last_log_id: LogId { term: TERM, index: 99 }, ..info };
    node.disk.rename(&node.path(&info), &node.path(&renamed)).await.expect("rename");
    let snapshots = node.open().await;
    let error = snapshots.load(&renamed).await.expect_err("another's name");
    assert!(matches!(&error, SnapshotError::WrongName { name, .. } if *name == info.name()), "{error}");
}

#[tokio::test]
async fn rejects_snapshot_with_wrong_state_hash() {
    let (_node, snapshots) = new_node().await;
    let last_log_id = LogId { term: TERM, index: 5 }.encode_to_vec().into();
    let head = SnapshotHead { last_log_id, keys: 1, state_hash: vec![0; 16].into(), ..Default::default() };
    let mut encoder = Encoder::new(&head).expect("head");
    encoder.pair(&Pair { key: "key".into(), ..Default::default() }).expect("pair");
    let bytes = encoder.finish();
    let info = receive(&snapshots, &bytes, bytes.len() as u64).await.expect("the bytes are fine");
    let error = snapshots.load(&info).await.expect_err("another state");
    assert!(matches!(error, SnapshotError::WrongState { problem: LoadError::StateHash { .. }, .. }), "{error}");
}

#[tokio::test]
async fn snapshot_can_be_retried_after_full_disk() {
    let (node, snapshots) = new_node().await;
    let store = store_of(1_000);
    let first = write(&snapshots, &store).await.expect("write");
    apply(&store, vec![command::set("key", "value")]);
    let used = node.disk.used();
    for room in [0, 1, 4_096, first.size as usize / 2] {
        node.disk.set_capacity(Some(used + room));
        let error = write(&snapshots, &store).await.expect_err("no room");
        assert!(matches!(error, SnapshotError::DiskFull), "{error}");
        assert_eq!((snapshots.all(), node.names().await), (vec![first], vec![first.name()]));
    }
    node.disk.set_capacity(None);
    let second = write(&snapshots, &store).await.expect("write");
    assert_eq!(snapshots.all(), [second, first]);
    load(&snapshots, &second).await.expect("load");
}

#[tokio::test]
async fn disk_failure_returns_io_error() {
    let (node, snapshots) = new_node().await;
    let store = store_of(10);
    node.disk.fail_writes(1);
    assert!(matches!(write(&snapshots, &store).await.expect_err("write"), SnapshotError::Io { .. }));
    node.disk.fail_syncs(1);
    assert!(matches!(write(&snapshots, &store).await.expect_err("sync"), SnapshotError::Io { .. }));
    assert_eq!((snapshots.all(), node.names().await), (vec![], vec![]));
}

/// Writes three snapshots, recording a disk image at every operation of the third. Returns the images and each
/// snapshot's metadata and state hash.
async fn recorded_third_snapshot() -> (Vec<SimDisk>, Vec<(SnapshotInfo, StateHash)>) {
    let (node, snapshots) = new_node().await;
    let store = store_of(20);
    let mut written = Vec::new();
    for n in 0..3 {
        if n == 2 {
            node.disk.record();
        }
        apply(&store, vec![command::set("key", format!("value {n}"))]);
        written.push((write(&snapshots, &store).await.expect("write"), store.stats().state_hash));
    }
    (node.disk.recorded(), written)
}

/// Asserts that `disk` holds two loadable snapshots from `written`. The newer one must be at least as recent as
/// `written[newest_at_least]`.
async fn check(disk: &SimDisk, written: &[(SnapshotInfo, StateHash)], newest_at_least: usize) -> Vec<SnapshotInfo> {
    let snapshots = Node::on(disk.clone()).open().await;
    let all = snapshots.all();
    assert_eq!(all.len(), 2);
    assert!(all[0] == written[newest_at_least].0 || all[0] == written[2].0);
    for info in &all {
        let (_, state_hash) = written.iter().find(|(written, _)| written == info).expect("one that was written");
        assert_eq!(load(&snapshots, info).await.expect("load").stats().state_hash, *state_hash);
    }
    all
}

#[tokio::test]
async fn two_snapshots_survive_crash_at_any_operation() {
    let (images, written) = recorded_third_snapshot().await;
    assert!(images.len() > 5);
    for (call, image) in images.iter().enumerate() {
        // The last image was taken after the third snapshot was acknowledged, so that snapshot must survive.
        let newest_at_least = if call + 1 == images.len() { 2 } else { 1 };
        let pending = image.pending();
        for kept in 0..=pending {
            check(&image.crash(|atom| atom < kept), &written, newest_at_least).await;
            check(&image.crash(|atom| atom >= kept), &written, newest_at_least).await;
            check(&image.crash(|atom| atom == kept), &written, newest_at_least).await;
        }
    }
}

#[tokio::test]
async fn snapshots_found_at_startup_survive_later_crash() {
    let (images, written) = recorded_third_snapshot().await;
    let mut found_before_acknowledged = 0;
    for image in &images[..images.len() - 1] {
        // Simulate a process kill, followed by a power loss during or after the next startup.
        let restarted = image.clone();
        restarted.record();
        let found = check(&restarted, &written, 1).await;
        found_before_acknowledged += usize::from(found[0] == written[2].0);
        let during = restarted.recorded();
        for image in &during {
            check(&image.crash(|_| false), &written, 1).await;
        }
        let after = check(&during.last().expect("images").crash(|_| false), &written, 1).await;
        assert_eq!(after, found);
    }
    assert!(found_before_acknowledged > 0);
}

#[tokio::test]
async fn snapshot_holds_more_leases_than_its_head() {
    let ((_node, snapshots), store) = (new_node().await, store_of(10));
    apply(&store, vec![command::raise_level(mokv_store::features::BASE_LEVEL)]);
    apply(&store, vec![command::grant_lease(0, std::time::Duration::from_secs(60)); 150_000]);
    let (checkpoint, leases) = (store.checkpoint().expect("a checkpoint"), store.leases());
    apply(&store, vec![command::revoke_lease(7), command::revoke_lease(149_000)]);
    let info = snapshots.write(checkpoint, CLUSTER).await.expect("write");
    let copy = Store::new();
    copy.replace(snapshots.load(&info).await.expect("load"));
    assert!(leases.len() == 150_000 && copy.leases() == leases, "later revocations must not reach the snapshot");
}
