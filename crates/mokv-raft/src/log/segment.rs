//! Naming, creating and opening log segment files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mokv_base::environment::disk::{self, Disk, File, OpenMode};
use mokv_base::environment::mutants::mutant;
use tokio::sync::watch;

use super::record::{self, Damage, RECORDS_AT, Salt};

const SUFFIX: &str = ".seg";
/// Minimum number of bytes to preallocate per sync. A disk can write this amount in a few milliseconds.
pub(super) const PIECE_BYTES: u64 = 256 << 10;
/// Maximum number of bytes to preallocate per sync. Larger steps need fewer syncs when the log grows quickly.
const STEP_BYTES_MAX: u64 = 4 * PIECE_BYTES;
/// Chunk size in bytes for reading a segment file.
const READ_BYTES: usize = 256 << 10;
/// Width of the zero-padded sequence number in a segment file name. Padding makes the names sort in numeric order.
const DIGITS: usize = 20;

/// How to allocate disk space for a new segment. Unwritten parts of the file always read as zeros.
pub(super) enum Allocation {
    /// The file is filled with zeros, which makes later syncs faster.
    ///
    /// The file grows in small steps, to avoid delaying concurrent syncs of the log. This variant's channel holds the
    /// size in bytes up to which the log writer currently lets the file grow.
    Zeros(watch::Receiver<u64>),
    /// The space is reserved but not filled, so that each byte is written only once.
    Reserved,
}

/// An open segment file. Segments are allocated at full size before they are renamed into place.
pub(super) struct Segment {
    pub(super) sequence: u64,
    pub(super) path: PathBuf,
    /// File size in bytes.
    pub(super) size: u64,
    pub(super) salt: Salt,
    pub(super) file: Arc<dyn File>,
}

impl Segment {
    pub(super) fn path_in(dir: &Path, sequence: u64) -> PathBuf {
        dir.join(format!("{sequence:0DIGITS$}{SUFFIX}"))
    }

    /// Parses the sequence number from a segment file name. Returns `None` for any other file name.
    pub(super) fn sequence_of(name: &str) -> Option<u64> {
        let digits = name.strip_suffix(SUFFIX)?;
        (digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit())).then(|| digits.parse().ok())?
    }

    /// Creates and syncs an empty segment of `size` bytes. Removes the partial file if the disk is full.
    pub(super) async fn create(disk: &dyn Disk, dir: &Path, sequence: u64, size: u64, salt: u64) -> io::Result<Self> {
        let (_, at_once) = watch::channel(u64::MAX);
        Self::create_by(disk, dir, sequence, size, salt, Allocation::Zeros(at_once)).await
    }

    /// Like [`Segment::create`], with a choice of how the space is allocated.
    pub(super) async fn create_by(
        disk: &dyn Disk,
        dir: &Path,
        sequence: u64,
        size: u64,
        salt: u64,
        allocation: Allocation,
    ) -> io::Result<Self> {
        let path = Self::path_in(dir, sequence);
        let unfinished = disk::unfinished(&path);
        disk::remove_if_present(disk, &unfinished).await?;
        let file = disk.open(&unfinished, OpenMode::CreateNew).await?;
        let filled = async {
            match allocation {
                Allocation::Zeros(wanted) => fill(&*file, size, wanted).await?,
                Allocation::Reserved => file.reserve(size).await?,
            }
            file.write_at(0, &record::encode_segment_header(sequence, salt)).await?;
            file.sync().await
        };
        if let Err(error) = filled.await {
            disk::remove_if_present(disk, &unfinished).await?;
            return Err(error);
        }
        disk.rename(&unfinished, &path).await?;
        if !mutant!(SegmentNameNotDurable) {
            disk.sync_dir(dir).await?;
        }
        Ok(Self { sequence, path, size, salt: Salt::new(salt), file })
    }

    /// Opens a segment file and reads its entire contents.
    pub(super) async fn open(
        disk: &dyn Disk,
        dir: &Path,
        sequence: u64,
    ) -> io::Result<Result<(Self, Vec<u8>), Damage>> {
        let path = Self::path_in(dir, sequence);
        let file = disk.open(&path, OpenMode::ReadWrite).await?;
        let size = file.size().await?;
        let bytes = read_all(&*file, usize::try_from(size).map_err(io::Error::other)?).await?;
        if size < RECORDS_AT {
            return Ok(Err(Damage::Magic));
        }
        let salt = record::decode_segment_header(&bytes, sequence);
        Ok(salt.map(|salt| (Self { sequence, path, size, salt, file }, bytes)))
    }
}

/// Fills a file with zeros, up to `size` bytes. The log writer sets the pace: the file grows only as far as the current
/// value of `wanted`.
async fn fill(file: &dyn File, size: u64, mut wanted: watch::Receiver<u64>) -> io::Result<()> {
    let mut filled = 0;
    while filled + PIECE_BYTES < size {
        // Wait until the log writer allows the file to grow. A closed channel means that no writer is competing for the
        // disk, so continue at full speed.
        drop(wanted.wait_for(|wanted| *wanted >= filled + PIECE_BYTES).await);
        filled += wanted.borrow().saturating_sub(filled).clamp(PIECE_BYTES, STEP_BYTES_MAX).min(size - filled);
        file.set_size(filled).await?;
        file.sync().await?;
    }
    file.set_size(size).await
}

/// Reads a whole file into a zeroed buffer. All-zero chunks are not copied, so the OS does not allocate memory pages
/// for them.
async fn read_all(file: &dyn File, size: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; size];
    for (index, part) in bytes.chunks_mut(READ_BYTES).enumerate() {
        let read = file.read_at((index * READ_BYTES) as u64, part.len()).await?;
        if read.iter().any(|byte| *byte != 0) {
            part.copy_from_slice(&read);
        }
    }
    Ok(bytes)
}

/// The location of a record on disk.
#[derive(Clone)]
pub(super) struct RecordLocation {
    pub(super) segment: Arc<Segment>,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

impl RecordLocation {
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes)
    }
}
