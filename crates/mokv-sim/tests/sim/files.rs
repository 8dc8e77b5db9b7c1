//! An independent parser for a node's files, so that corruption tests don't rely on the code under test. See
//! `docs/storage.md` for the formats.

use std::path::{Path, PathBuf};

use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::disk::{Disk, OpenMode};

const RECORDS_AT: usize = 512;
const RECORD_HEADER_BYTES: usize = 48;
const MARK_SLOTS_AT: [usize; 2] = [0, 4096];

/// A log record's sequence number and its byte offset in the segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record {
    pub(crate) number: u64,
    pub(crate) begin: usize,
}

fn number_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

/// Parses the records of a log segment, in order.
pub(crate) fn records(segment: &[u8]) -> Vec<Record> {
    let mut records = Vec::new();
    let mut begin = RECORDS_AT;
    while let Some(header) = segment.get(begin..begin + RECORD_HEADER_BYTES) {
        if header.iter().all(|byte| *byte == 0) {
            break;
        }
        records.push(Record { number: number_at(header, 16), begin });
        let payload = u32::from_le_bytes(header[4..8].try_into().expect("4 bytes")) as usize;
        begin += RECORD_HEADER_BYTES + payload.next_multiple_of(8);
    }
    records
}

/// Returns the offset just past the last non-zero byte of a segment.
pub(crate) fn records_end(segment: &[u8]) -> usize {
    segment.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Returns the number of the last durable record, according to the log's `mark` file.
pub(crate) fn marked(disk: &SimDisk) -> u64 {
    let mark = disk.content(Path::new("/data/log/mark"));
    let slots = MARK_SLOTS_AT.map(|at| (number_at(&mark, at + 16), number_at(&mark, at + 32)));
    slots.into_iter().max().map_or(0, |(_generation, last_record)| last_record)
}

/// Returns the sorted paths of all files whose names end with `end`.
pub(crate) fn ending(disk: &SimDisk, end: &str) -> Vec<PathBuf> {
    disk.paths().into_iter().filter(|path| path.to_string_lossy().ends_with(end)).collect()
}

/// Returns the paths of all non-empty log segments, oldest first.
pub(crate) fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    let segments = ending(disk, ".seg").into_iter();
    segments.filter(|path| records_end(&disk.content(path)) > RECORDS_AT).collect()
}

/// Simulates a partial restore by replacing all files that end with `end` with the matching files on the disk `from`.
pub(crate) async fn restore(disk: &SimDisk, from: &SimDisk, end: &str) -> std::io::Result<()> {
    for path in ending(disk, end) {
        disk.remove(&path).await?;
    }
    for path in ending(from, end) {
        let file = disk.open(&path, OpenMode::CreateNew).await?;
        file.write_at(0, &from.content(&path)).await?;
        file.sync().await?;
        disk.sync_dir(path.parent().expect("in a directory")).await?;
    }
    Ok(())
}
