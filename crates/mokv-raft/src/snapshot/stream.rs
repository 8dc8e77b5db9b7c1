//! Streams a snapshot directly from the store, without writing it to the local disk.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use mokv_base::environment::runtime::Tasks;
use mokv_store::Checkpoint;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::SnapshotError;
use super::files::{Sink, encode};

/// Timeout after which a stalled snapshot stream is aborted. While a stream is open, the store must keep the old value
/// of every modified key in memory.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Maximum size of a streamed chunk in bytes. Roughly matches the size of a typical snapshot block.
const PIECE_BYTES_MAX: usize = 256 << 10;

/// A snapshot that is encoded on demand as a stream of chunks. Dropping the stream stops the encoder and releases the
/// checkpoint.
pub struct SnapshotStream {
    pieces: mpsc::Receiver<Bytes>,
    /// Handle to the encoder task. `None` once its result has been returned.
    encoder: Option<JoinHandle<Result<(), SnapshotError>>>,
}

impl SnapshotStream {
    /// Starts encoding `checkpoint` in the background, until `out_of_memory` completes. Writes to the store are not blocked.
    pub fn start(
        tasks: &Tasks,
        checkpoint: Checkpoint,
        cluster_id: &str,
        out_of_memory: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        let mut head = checkpoint.head(cluster_id);
        // Strip the token signing key, so that the snapshot cannot be used to forge auth tokens.
        head.access.iter_mut().for_each(|access| access.token_key.clear());
        Self::of_encoder(tasks, out_of_memory, |mut sink| async move {
            encode(checkpoint, head, &mut sink, CancellationToken::new()).await
        })
    }

    /// Runs `encoder` in the background, and streams what it writes. Drops it if `out_of_memory` completes.
    pub fn of_encoder<F>(
        tasks: &Tasks,
        out_of_memory: impl Future<Output = ()> + Send + 'static,
        encoder: impl FnOnce(Pieces) -> F,
    ) -> Self
    where
        F: Future<Output = Result<(), SnapshotError>> + Send + 'static,
    {
        // Buffer one chunk while the next one is being encoded.
        let (sender, pieces) = mpsc::channel(1);
        // The encoder needs no explicit cancellation. If the stream is dropped, its next send fails and the task exits.
        let encoding = encoder(Pieces(sender));
        let encoder = tasks.spawn(async move {
            tokio::select! {
                biased;
                () = out_of_memory => Err(SnapshotError::OutOfMemory),
                encoded = encoding => encoded,
            }
        });
        Self { pieces, encoder: Some(encoder) }
    }

    /// Returns the next chunk of at most 256 KiB, or `None` at the end of the snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::TooSlow`] or [`SnapshotError::OutOfMemory`] if the caller was too slow,
    /// [`SnapshotError::ItemTooLarge`] if an item cannot be encoded, or [`SnapshotError::Cancelled`] during shutdown.
    pub async fn next(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        if let Some(piece) = self.pieces.recv().await {
            return Ok(Some(piece));
        }
        match self.encoder.take() {
            Some(encoder) => encoder.await.unwrap_or(Err(SnapshotError::Cancelled)).map(|()| None),
            None => Ok(None),
        }
    }
}

impl fmt::Debug for SnapshotStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotStream").finish_non_exhaustive()
    }
}

/// The writing end of a [`SnapshotStream`]. A write fails if the reader stalls or is gone.
pub struct Pieces(mpsc::Sender<Bytes>);

impl Sink for Pieces {
    async fn write(&mut self, mut bytes: Bytes) -> Result<(), SnapshotError> {
        while !bytes.is_empty() {
            let room = timeout(STALL_MAX, self.0.reserve()).await.map_err(|_| SnapshotError::TooSlow(STALL_MAX))?;
            let room = room.map_err(|_| SnapshotError::Cancelled)?;
            room.send(bytes.split_to(bytes.len().min(PIECE_BYTES_MAX)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mokv_base::environment::runtime::DiskTasks;
    use mokv_proto::internal;
    use mokv_store::{Position, Store, command};
    use tokio::sync::oneshot;

    use super::*;
    use crate::snapshot::codec::{Block, Decoder};

    /// Returns a store whose snapshot spans several chunks and includes a value larger than one chunk.
    fn filled_store() -> Store {
        let store = Store::new();
        let mut commands: Vec<_> = (0..5000).map(|n| command::set(format!("key-{n:05}"), vec![b'v'; 200])).collect();
        commands.push(command::set("large", vec![7; 3 * PIECE_BYTES_MAX]));
        let (enforced, token_key) = (true, vec![7; 32].into());
        commands.push(command::set_access(0, internal::Access { enforced, token_key, ..Default::default() }));
        store.apply(Position { term: 1, index: 1 }, mokv_store::ClusterTime::default(), &commands).expect("apply");
        store
    }

    fn start(tasks: &Tasks, store: &Store) -> SnapshotStream {
        SnapshotStream::start(tasks, store.checkpoint().expect("applied"), "cluster", std::future::pending())
    }

    #[tokio::test]
    async fn streams_whole_state_in_bounded_chunks() {
        let (tasks, store) = (Tasks::new(1, DiskTasks::Inline), filled_store());
        let mut stream = start(&tasks, &store);
        let (mut decoder, mut head, mut pairs) = (Decoder::new(), None, 0);
        while let Some(piece) = stream.next().await.expect("piece") {
            assert!(!piece.is_empty() && piece.len() <= PIECE_BYTES_MAX, "{} bytes", piece.len());
            decoder.push(&piece);
            while let Some(block) = decoder.next_block().expect("block") {
                match block {
                    Block::Head(found) => head = Some(found),
                    Block::Leases(_) | Block::Sessions(_) | Block::Versions(_) => {}
                    Block::Pairs(found) => found.for_each(|pair| pairs += usize::from(pair.is_ok())),
                }
            }
        }
        decoder.finish().expect("whole");
        let head = head.expect("head");
        assert_eq!((head.cluster_id.as_str(), head.keys, pairs), ("cluster", 5001, 5001));
        assert_eq!(&head.state_hash[..], store.stats().state_hash.to_bytes());
        let access = head.access.expect("rules of access");
        assert_eq!((access.enforced, access.token_key.len()), (true, 0), "the token key should be stripped");
        assert!(stream.next().await.expect("an end").is_none(), "a finished stream should keep returning None");
        assert_eq!(store.stats().pins, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_stream_times_out_and_releases_checkpoint() {
        let (tasks, store) = (Tasks::new(1, DiskTasks::Inline), filled_store());
        let mut stream = start(&tasks, &store);
        stream.next().await.expect("first").expect("piece");
        assert_eq!(store.stats().pins, 1);
        tokio::time::sleep(STALL_MAX * 2).await;
        assert_eq!(store.stats().pins, 0);
        let end = loop {
            match stream.next().await {
                Ok(Some(_)) => {}
                end => break end,
            }
        };
        assert!(matches!(end, Err(SnapshotError::TooSlow(_))), "{end:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_does_not_time_out() {
        let (tasks, store) = (Tasks::new(1, DiskTasks::Inline), filled_store());
        let mut stream = start(&tasks, &store);
        while stream.next().await.expect("not cut").is_some() {
            tokio::time::sleep(STALL_MAX * 9 / 10).await;
        }
    }

    #[tokio::test]
    async fn stream_releases_checkpoint_when_the_node_needs_the_memory() {
        let (tasks, store, (needs, needed)) =
            (Tasks::new(1, DiskTasks::Inline), filled_store(), oneshot::channel::<()>());
        let checkpoint = store.checkpoint().expect("applied");
        let mut snapshot = SnapshotStream::start(&tasks, checkpoint, "cluster", async { drop(needed.await) });
        snapshot.next().await.expect("the first piece");
        drop(needs);
        let end = loop {
            match snapshot.next().await {
                Ok(Some(_)) => {}
                end => break end,
            }
        };
        assert!(matches!(end, Err(SnapshotError::OutOfMemory)), "{end:?}");
        assert_eq!(store.stats().pins, 0);
    }

    #[tokio::test]
    async fn dropped_stream_releases_checkpoint() {
        let (tasks, store) = (Tasks::new(1, DiskTasks::Inline), filled_store());
        drop(start(&tasks, &store));
        while store.stats().pins > 0 {
            tokio::task::yield_now().await;
        }
    }
}
