//! Keeps the change history across a clean restart, in one file next to the snapshots.
//!
//! The file is only a cache. The newest changes come first, so the node can use a damaged file up to the damage. The
//! node deletes the file when it starts, so that purged values do not stay on the disk.
//!
//! # Format
//!
//! The file is a list of frames: one `SavedHistory`, and then `SavedChanges` (see `internal/command.proto`).
//!
//! ```text
//! frame   0   4  length n of the message, little-endian
//!         4   4  CRC-32 of this message and all earlier ones, little-endian
//!         8   n  the message
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use mokv_base::environment::disk::{self, Disk, File, OpenMode};
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem};
use mokv_proto::internal::{SavedChanges, SavedHistory};
use mokv_raft::identity::DataDir;
use mokv_store::{HistoryCopy, Store};
use prost::Message;
use tokio::time::Instant;

const FILE_NAME: &str = "history";

const PREFIX_BYTES: usize = 8;

/// Maximum size of a frame in bytes. Valid frames are much smaller, so a larger length means that the file is damaged.
const FRAME_BYTES_MAX: usize = 64 << 20;

/// The file is synced each time this many bytes have been written. This keeps the final sync short.
const SYNC_BYTES: u64 = 16 << 20;

/// The saved history of one node.
#[derive(Clone)]
pub(crate) struct HistoryFile {
    tasks: Tasks,
    data_dir: DataDir,
}

impl HistoryFile {
    pub(crate) fn new(tasks: Tasks, data_dir: DataDir) -> Self {
        Self { tasks, data_dir }
    }

    fn path(&self) -> PathBuf {
        self.data_dir.snapshot_dir().join(FILE_NAME)
    }

    /// Returns the number of the node's latest start. The history file stores this number, and is ignored if it
    /// differs.
    ///
    /// A mismatch means that the node has run since the file was saved. It may have purged values that the file still
    /// contains.
    fn start(&self) -> u64 {
        self.data_dir.identity().incarnations.start().number
    }

    /// Saves as much of the history as can be written before `deadline`. A failure is only logged.
    pub(crate) async fn save(&self, store: &Store, deadline: Instant) {
        let Some(history) = store.copy_history() else { return };
        let (disk, path, head) = (self.data_dir.disk(), self.path(), history.head(self.start()));
        let saving = async move {
            let written = write(&*disk, &path, &head, &history, deadline).await;
            if written.is_err() {
                disk::remove_if_present(&*disk, &path).await?;
            }
            written
        };
        match self.tasks.run_disk("history-save", saving).await {
            Ok(true) => {}
            Ok(false) => tracing::warn!("saved only the newest part of the history: raise shutdown-grace to save all"),
            Err(error) => {
                tracing::warn!(%error, "could not save the history, so some watches may not resume on this node")
            }
        }
    }

    /// Loads the saved history into `store`, and then deletes the file. The snapshot must already be loaded into
    /// `store`. A failure is only logged.
    pub(crate) async fn load(&self, store: &Store) {
        let (disk, path, start, store) = (self.data_dir.disk(), self.path(), self.start(), store.clone());
        let loading = async move {
            let read = match disk.open(&path, OpenMode::Read).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => Err(error),
                Ok(file) => read(Frames::new(file), start, &store).await,
            };
            read.and(disk.remove_large(&path).await)
        };
        if let Err(error) = self.tasks.run_disk("history-load", loading).await {
            problems::report(
                Problem::Disk,
                format_args!(
                    "could not load all of the saved history from {}, but no data is lost: {error}",
                    self.path().display()
                ),
            );
        }
    }
}

/// Writes the history file. Returns `false` if the deadline passed before all changes were written.
async fn write(
    disk: &dyn Disk,
    path: &Path,
    head: &SavedHistory,
    history: &HistoryCopy,
    deadline: Instant,
) -> io::Result<bool> {
    disk::remove_if_present(disk, path).await?;
    let mut frames = Frames::new(disk.open(path, OpenMode::CreateNew).await?);
    frames.write(head).await?;
    let (mut synced, mut is_complete) = (0, false);
    for chunk in history.chunks().take_while(|_| Instant::now() < deadline) {
        frames.write(&chunk).await?;
        is_complete = chunk.changes.is_empty();
        if frames.offset - synced >= SYNC_BYTES {
            frames.file.sync().await?;
            synced = frames.offset;
        }
    }
    frames.file.sync().await?;
    disk.sync_dir(disk::parent(path)).await?;
    Ok(is_complete)
}

/// Loads the changes into `store`. If the file is damaged, loads the changes before the damage and then fails.
async fn read(mut frames: Frames, start: u64, store: &Store) -> io::Result<()> {
    let head: SavedHistory = frames.read().await?;
    let Some(mut loader) = (head.start == start).then(|| store.load_history(head)).flatten() else {
        return Ok(());
    };
    let ended = loop {
        match frames.read::<SavedChanges>().await {
            Ok(chunk) if loader.push(&chunk).map_err(io::Error::other)? => {}
            ended => break ended.map(drop),
        }
    };
    loader.finish();
    ended
}

/// Writes or reads the frames of a file, one after another.
struct Frames {
    file: Arc<dyn File>,
    offset: u64,
    checksum: crc32fast::Hasher,
}

impl Frames {
    fn new(file: Arc<dyn File>) -> Self {
        Self { file, offset: 0, checksum: crc32fast::Hasher::new() }
    }

    fn checksum_with(&mut self, message: &[u8]) -> u32 {
        self.checksum.update(message);
        self.checksum.clone().finalize()
    }

    async fn write(&mut self, message: &impl Message) -> io::Result<()> {
        let length = message.encoded_len();
        let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
        frame.resize(PREFIX_BYTES, 0);
        message.encode(&mut frame)?;
        let prefix = [u32::try_from(length).map_err(io::Error::other)?, self.checksum_with(&frame[PREFIX_BYTES..])];
        frame[..PREFIX_BYTES].copy_from_slice(prefix.map(u32::to_le_bytes).as_flattened());
        self.file.write_at(self.offset, &frame).await?;
        self.offset += frame.len() as u64;
        Ok(())
    }

    async fn read<M: Message + Default>(&mut self) -> io::Result<M> {
        let offset = self.offset;
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("the file is damaged at offset {offset}"));
        let mut prefix = Bytes::from(self.file.read_at(offset, PREFIX_BYTES).await?);
        let (length, checksum) = (prefix.get_u32_le() as usize, prefix.get_u32_le());
        if length > FRAME_BYTES_MAX {
            return Err(damaged());
        }
        let message = self.file.read_at(offset + PREFIX_BYTES as u64, length).await?;
        if self.checksum_with(&message) != checksum {
            return Err(damaged());
        }
        self.offset += (PREFIX_BYTES + length) as u64;
        Ok(M::decode(Bytes::from(message))?)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mokv_base::environment::disk::sim::SimDisk;
    use mokv_proto::internal::{self, TxnOp, txn_op};
    use mokv_store::command::{self, Command, Op};
    use mokv_store::{Change, ChunkLimit, ClusterTime, Cursor, HistoryStats, KeyRange, Loader, Position};

    use super::*;

    const START: u64 = 7;
    const SNAPSHOT_AT: u64 = 60;
    /// The age of the saved history in these tests.
    const AGE: Duration = Duration::from_secs(118);
    const PATH: &str = "/snapshots/history";

    async fn new_disk() -> SimDisk {
        let disk = SimDisk::default();
        disk.create_dir(disk::parent(Path::new(PATH))).await.expect("a directory");
        disk
    }

    /// Returns the command for `revision`. Every command sets a key, and some also delete a key or set a second one.
    fn command_at(revision: u64, value: &str) -> Command {
        let set = |key: u64| internal::Set {
            key: format!("{}", key % 7).into(),
            value: value.repeat(50).into(),
            ..Default::default()
        };
        let delete = internal::Delete { key: format!("{}", (revision + 3) % 7).into(), ..Default::default() };
        let ops = [txn_op::Op::Set(set(revision)), txn_op::Op::Delete(delete), txn_op::Op::Set(set(revision * 2))];
        let then = ops.into_iter().take(1 + revision as usize % 3).map(|op| TxnOp { op: Some(op) }).collect();
        command::of(Op::Txn(internal::Txn { then, ..Default::default() }))
    }

    fn store_of(commands: impl Iterator<Item = Command>) -> Store {
        let store = Store::with_history(100_000);
        for (index, command) in (1..).zip(commands) {
            store.apply(Position { term: 1, index }, ClusterTime::from_millis(index), &[command]).expect("apply");
        }
        store
    }

    /// Returns a store that has loaded the snapshot of `store`.
    fn restarted(store: &Store) -> Store {
        let checkpoint = store.checkpoint().expect("a checkpoint");
        let mut loader = Loader::new(checkpoint.head("cluster")).expect("a head");
        for pair in checkpoint.scan(&KeyRange::all(), ChunkLimit::default()).pairs {
            loader.push_pair(pair.into()).expect("a pair");
        }
        let copy = Store::with_history(100_000);
        copy.replace(loader.finish().expect("a snapshot"));
        copy
    }

    fn changes(store: &Store, after: u64) -> Vec<Change> {
        store.changes(Cursor::after(after), &KeyRange::all(), ChunkLimit::default()).expect("a kept revision").changes
    }

    /// Returns the file that a store saves after 100 revisions.
    async fn saved() -> Vec<u8> {
        let (disk, path) = (new_disk().await, Path::new(PATH));
        let store = store_of((1..=100).map(|at| command_at(at, "x")));
        store.expire_history(ClusterTime::default() + AGE);
        let history = store.copy_history().expect("a history");
        let deadline = Instant::now() + Duration::from_secs(3600);
        assert!(write(&disk, path, &history.head(START), &history, deadline).await.expect("write"));
        disk::read(&disk, path).await.expect("read")
    }

    async fn load(bytes: &[u8], start: u64, store: &Store) -> io::Result<()> {
        let file = new_disk().await.open(Path::new(PATH), OpenMode::CreateNew).await?;
        file.write_at(0, bytes).await?;
        read(Frames::new(file), start, store).await
    }

    #[tokio::test]
    async fn saved_history_leads_up_to_an_older_snapshot() {
        let original = store_of((1..=SNAPSHOT_AT).map(|at| command_at(at, "x")));
        let copy = restarted(&original);
        load(&saved().await, START, &copy).await.expect("load");
        assert_eq!((changes(&copy, 0), copy.history().age), (changes(&original, 0), AGE));
    }

    #[tokio::test]
    async fn history_keeps_its_age_if_the_log_has_all_changes() {
        let store = store_of([].into_iter());
        load(&saved().await, START, &store).await.expect("load");
        assert_eq!(store.history().age, AGE);
    }

    #[tokio::test]
    async fn damaged_file_yields_only_whole_and_correct_revisions() {
        let (original, bytes) = (store_of((1..=SNAPSHOT_AT).map(|at| command_at(at, "x"))), saved().await);
        let mut longest = 0;
        for offset in (0..bytes.len()).step_by(101) {
            let mut flipped = bytes.clone();
            flipped[offset] ^= 1;
            for damaged in [&flipped[..], &bytes[..offset]] {
                let copy = restarted(&original);
                assert!(load(damaged, START, &copy).await.is_err(), "offset {offset}");
                let oldest = copy.history().oldest;
                assert_eq!(changes(&copy, oldest), changes(&original, oldest), "offset {offset}");
                longest = longest.max(SNAPSHOT_AT - oldest);
            }
        }
        assert!(longest > 20, "the changes before the damage should be used");
    }

    #[tokio::test]
    async fn history_of_other_data_is_not_used() {
        let same = store_of((1..=SNAPSHOT_AT).map(|at| command_at(at, "x")));
        let later = store_of((1..=101).map(|at| command_at(at, "x")));
        let different = store_of((1..=SNAPSHOT_AT).map(|at| command_at(at + 1, "y")));
        for (store, start) in [(same, START + 1), (later, START), (different, START)] {
            let copy = restarted(&store);
            let before = copy.history();
            drop(load(&saved().await, start, &copy).await);
            assert_eq!(HistoryStats { now: before.now, ..copy.history() }, before);
        }
    }
}
