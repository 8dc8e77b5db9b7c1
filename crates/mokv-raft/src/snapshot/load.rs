//! Loads a snapshot file into memory, using several threads.
//!
//! One thread reads and verifies the blocks, and deals them out to the decoder threads in turn. Another thread collects
//! the decoded blocks in the same order.

use std::path::PathBuf;

use futures_util::FutureExt;
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::{Lease, Pair, Session, SnapshotHead};
use mokv_store::{LoadError, Loaded, Loader, PairBatch};
use tokio::sync::mpsc;

use super::codec::{Block, DecodeError};
use super::reader::CheckedFile;
use super::{SnapshotError, run};

/// Number of decoder threads. Decoding takes about three times as long as reading.
const DECODERS: usize = 3;

/// Maximum number of blocks in each queue between two threads, typically 2 MiB.
const BLOCKS_AHEAD: usize = 8;

/// The decoded contents of a [`Block`].
enum Decoded {
    Head(Box<SnapshotHead>),
    Leases(Vec<Lease>),
    Sessions(Vec<Session>),
    Pairs(PairBatch),
    Versions(Vec<Pair>),
}

/// The output queue of a decoder thread.
type DecodedQueue = mpsc::Receiver<Result<Decoded, DecodeError>>;

impl Decoded {
    fn new(block: Block) -> Result<Self, DecodeError> {
        Ok(match block {
            Block::Head(head) => Self::Head(head),
            Block::Leases(leases) => Self::Leases(leases.collect::<Result<_, _>>()?),
            Block::Sessions(sessions) => Self::Sessions(sessions.collect::<Result<_, _>>()?),
            Block::Pairs(pairs) => Self::Pairs(pairs.borrowed().collect::<Result<_, _>>()?),
            Block::Versions(versions) => Self::Versions(versions.collect::<Result<_, _>>()?),
        })
    }

    fn push_to(self, loader: &mut Loader) -> Result<(), LoadError> {
        match self {
            Self::Head(_) => unreachable!("the decoder rejects a second head block"),
            Self::Leases(leases) => leases.iter().try_for_each(|lease| loader.push_lease(lease)),
            Self::Sessions(sessions) => sessions.into_iter().try_for_each(|session| loader.push_session(session)),
            Self::Pairs(batch) => loader.push_batch(batch),
            Self::Versions(versions) => versions.iter().try_for_each(|version| loader.push_version(version)),
        }
    }
}

/// Loads the store contents from a snapshot file.
pub(super) async fn load_file(tasks: &Tasks, file: CheckedFile) -> Result<Loaded, SnapshotError> {
    let path = file.path().to_owned();
    let decoders: Result<_, _> = (0..DECODERS).map(|_| start_decoder(tasks)).collect();
    let (inputs, outputs) = decoders.map_err(|source| SnapshotError::Io { path: path.clone(), source })?;
    let reading = run(tasks, "snapshot-read", &path, file.send_blocks(inputs));
    let loading = run(tasks, "snapshot-load", &path, collect(path.clone(), outputs));
    let (read, loaded) = futures_util::future::join(reading, loading).await;
    // Report the read error first, because a failed read also causes loading to fail.
    read.and(loaded)
}

/// Starts a decoder thread and returns its input and output queues. The thread exits when either queue is closed.
fn start_decoder(tasks: &Tasks) -> std::io::Result<(mpsc::Sender<Block>, DecodedQueue)> {
    let (input, mut blocks) = mpsc::channel(BLOCKS_AHEAD);
    let (decoded, output) = mpsc::channel(BLOCKS_AHEAD);
    let decoding = async move {
        while let Some(block) = blocks.recv().await {
            if decoded.send(Decoded::new(block)).await.is_err() {
                return;
            }
        }
    };
    tasks.spawn_disk("snapshot-decode", decoding.boxed())?;
    Ok((input, output))
}

/// Builds the store contents, taking one block from each queue in turn.
async fn collect(path: PathBuf, mut queues: Vec<DecodedQueue>) -> Result<Loaded, SnapshotError> {
    let damaged = |problem| SnapshotError::Damaged { path: path.clone(), problem };
    let wrong = |problem| SnapshotError::WrongState { path: path.clone(), problem };
    // The first block holds the snapshot's metadata. If it does not arrive, the task reading the file has failed and
    // will report the actual error.
    let Some(Ok(Decoded::Head(head))) = queues[0].recv().await else { return Err(SnapshotError::Cancelled) };
    let mut loader = Loader::new(*head).map_err(wrong)?;
    loop {
        queues.rotate_left(1);
        let Some(decoded) = queues[0].recv().await else { return loader.finish().map_err(wrong) };
        decoded.map_err(damaged)?.push_to(&mut loader).map_err(wrong)?;
    }
}

/// An error from loading a snapshot block.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    #[error(transparent)]
    Damaged(DecodeError),
    #[error(transparent)]
    WrongState(LoadError),
}

/// Decodes the items in `block` and adds them to `loader`.
pub fn push_block(loader: &mut Loader, block: Block) -> Result<(), BlockError> {
    Decoded::new(block).map_err(BlockError::Damaged)?.push_to(loader).map_err(BlockError::WrongState)
}

/// Loads `data` as a snapshot file.
#[cfg(fuzzing)]
pub fn fuzz_snapshot(data: &[u8]) {
    let mut decoder = super::codec::Decoder::new();
    decoder.push(data);
    let Ok(Some(Block::Head(head))) = decoder.next_block() else { return };
    let Ok(mut loader) = Loader::new(*head) else { return };
    while let Ok(Some(block)) = decoder.next_block() {
        if push_block(&mut loader, block).is_err() {
            return;
        }
    }
    drop((decoder.finish(), loader.finish()));
}
