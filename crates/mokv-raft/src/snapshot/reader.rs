//! Reads and verifies snapshot files, either to load them or to send them to another node.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use futures_util::FutureExt;
use mokv_base::environment::disk::{Disk, File, OpenMode};
use mokv_base::environment::runtime::Tasks;
use mokv_proto::internal::{LogId, SnapshotHead};
use tokio::sync::mpsc;

use super::codec::{self, Block, DecodeError, Decoder};
use super::{SnapshotError, SnapshotInfo};

/// Number of bytes to read from a snapshot file at a time.
const CHUNK_BYTES: u64 = 1 << 20;

/// Maximum number of chunks to read ahead while sending a snapshot.
const CHUNKS_AHEAD: usize = 2;

/// Reads a snapshot file in chunks for sending to another node. Dropping the reader stops its background task.
pub struct SnapshotReader {
    size: u64,
    chunks: mpsc::Receiver<Result<Option<Bytes>, SnapshotError>>,
}

impl fmt::Debug for SnapshotReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").field("size", &self.size).finish_non_exhaustive()
    }
}

impl SnapshotReader {
    /// `on_error` is called if the file cannot be read.
    pub(super) fn start(
        file: CheckedFile,
        tasks: &Tasks,
        on_error: impl Fn(&SnapshotError) + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let size = file.size;
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        tasks.spawn_disk("snapshot-read", file.send_chunks(sender, on_error).boxed())?;
        Ok(Self { size, chunks })
    }

    /// Returns the total size of the snapshot in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next chunk of at most 1 MiB, or `None` at the end of the file.
    ///
    /// # Errors
    ///
    /// Returns [`SnapshotError::Damaged`], [`SnapshotError::WrongName`] or [`SnapshotError::Io`] if the snapshot is
    /// unusable, and [`SnapshotError::Cancelled`] during shutdown. After an error, discard the reader and any chunks
    /// already read.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        self.chunks.recv().await.unwrap_or(Err(SnapshotError::Cancelled))
    }
}

/// A snapshot file that is verified as it is read sequentially. Must be used on a disk task, because reads block.
pub(super) struct CheckedFile {
    path: PathBuf,
    file: Arc<dyn File>,
    /// The log ID in the snapshot's file name, which must match the last log ID stored in the file. `None` skips this
    /// check.
    named: Option<LogId>,
    size: u64,
    offset: u64,
    decoder: Decoder,
}

impl CheckedFile {
    /// Opens a snapshot file. If `named` is given, later reads verify that it matches the snapshot's last log ID.
    pub(super) async fn open(disk: Arc<dyn Disk>, path: PathBuf, named: Option<LogId>) -> Result<Self, SnapshotError> {
        let opened = async {
            let file = disk.open(&path, OpenMode::Read).await?;
            let size = file.size().await?;
            io::Result::Ok((file, size))
        };
        match opened.await {
            Ok((file, size)) => Ok(Self { path, file, named, size, offset: 0, decoder: Decoder::new() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(SnapshotError::Gone(path)),
            Err(source) => Err(SnapshotError::Io { path, source }),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the file size in bytes.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Reads the snapshot's metadata from the first block.
    pub(super) async fn head(&mut self) -> Result<SnapshotHead, SnapshotError> {
        loop {
            if let Some(Block::Head(head)) = self.next_block()? {
                return Ok(*head);
            }
            self.read().await?;
        }
    }

    /// Sends the blocks to `queues` in round-robin order, until the file ends or a queue is closed.
    pub(super) async fn send_blocks(mut self, mut queues: Vec<mpsc::Sender<Block>>) -> Result<(), SnapshotError> {
        while self.read_block().await? {
            while let Some(block) = self.next_block()? {
                if queues[0].send(block).await.is_err() {
                    return Ok(());
                }
                queues.rotate_left(1);
            }
        }
        Ok(())
    }

    /// Sends the file's raw bytes to `chunks`. Checksums are verified while reading, so that local corruption is not
    /// mistaken for a network error.
    async fn send_chunks(
        mut self,
        chunks: mpsc::Sender<Result<Option<Bytes>, SnapshotError>>,
        on_error: impl Fn(&SnapshotError),
    ) {
        loop {
            let chunk = self.read_checked().await.inspect_err(&on_error);
            let last = !matches!(chunk, Ok(Some(_)));
            if chunks.send(chunk).await.is_err() || last {
                return;
            }
        }
    }

    async fn read_checked(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        let chunk = self.read().await?;
        while self.next_block()?.is_some() {}
        Ok(chunk)
    }

    /// Reads the next block straight into the decoder's buffer. Falls back to [`CheckedFile::read`] if the block's
    /// length is unknown, or if the file ends within it. Returns `false` at the end of the file.
    async fn read_block(&mut self) -> Result<bool, SnapshotError> {
        let Some(wanted) = self.decoder.wanted().filter(|wanted| wanted.end <= self.size) else {
            return Ok(self.read().await?.is_some());
        };
        let bytes = self.read_range(wanted).await?;
        self.decoder.refill(bytes);
        Ok(true)
    }

    /// Reads the next chunk and feeds it to the decoder. At the end of the file, checks that the snapshot is complete
    /// and returns `None`.
    async fn read(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        if self.offset == self.size {
            let decoder = std::mem::take(&mut self.decoder);
            decoder.finish().map_err(|problem| self.damaged(problem))?;
            return Ok(None);
        }
        let chunk = self.read_range(self.offset..self.size.min(self.offset + CHUNK_BYTES)).await?;
        self.decoder.push(&chunk);
        Ok(Some(chunk.into()))
    }

    /// Reads the bytes from `start` to `end`, and advances the read position to `end`. Data that has been read is
    /// evicted from the page cache, one MiB at a time.
    async fn read_range(&mut self, Range { start, end }: Range<u64>) -> Result<Vec<u8>, SnapshotError> {
        let bytes = self.file.read_at(start, (end - start) as usize).await;
        let bytes = bytes.map_err(|source| SnapshotError::Io { path: self.path.clone(), source })?;
        let finished = if end == self.size { end } else { end / CHUNK_BYTES * CHUNK_BYTES };
        if finished > self.offset {
            self.file.evict(finished);
        }
        self.offset = end;
        Ok(bytes)
    }

    fn next_block(&mut self) -> Result<Option<Block>, SnapshotError> {
        let block = self.decoder.next_block().map_err(|problem| self.damaged(problem))?;
        if let Some(Block::Head(head)) = &block {
            let last_log_id = codec::last_log_id(head).map_err(|problem| self.damaged(problem))?;
            if self.named.is_some_and(|named| named != last_log_id) {
                let name = SnapshotInfo { last_log_id, size: self.size }.name();
                return Err(SnapshotError::WrongName { path: self.path.clone(), name });
            }
        }
        Ok(block)
    }

    fn damaged(&self, problem: DecodeError) -> SnapshotError {
        SnapshotError::Damaged { path: self.path.clone(), problem }
    }
}
