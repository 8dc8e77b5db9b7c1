//! Background task that reads log entries from disk after they have been evicted from the cache.
//!
//! Reads are safe during concurrent appends, truncations and purges. Records are never overwritten, and an open file
//! stays readable after it is deleted.

use std::io;

use tokio::sync::{mpsc, oneshot};

use super::record::{self, Content};
use super::tail::Located;
use crate::types::Entry;

/// Maximum size in bytes of a disk read that combines nearby records.
const READ_BYTES_MAX: u64 = 1 << 20;

/// A request to read entries from disk, with a channel for the result.
pub(super) struct ReadRequest {
    pub(super) entries: Vec<Located>,
    pub(super) done: oneshot::Sender<io::Result<Vec<Entry>>>,
}

/// Serves read requests until all senders are dropped.
pub(super) async fn run(mut requests: mpsc::Receiver<ReadRequest>) {
    while let Some(ReadRequest { entries, done }) = requests.recv().await {
        // Ignore a send error, because the caller may have cancelled the read.
        drop(done.send(read(&entries).await));
    }
}

async fn read(located: &[Located]) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(located.len());
    for run in located.chunk_by(are_neighbours) {
        let mut rest = run;
        while let Some(first) = rest.first() {
            let begin = u64::from(first.place.offset);
            let within = rest.iter().take_while(|entry| entry.place.end() - begin <= READ_BYTES_MAX).count().max(1);
            let (now, later) = rest.split_at(within);
            read_neighbours(now, &mut entries).await?;
            rest = later;
        }
    }
    Ok(entries)
}

/// Returns whether `next` follows `one` in the same file. Other records, such as commit positions, may lie in between.
fn are_neighbours(one: &Located, next: &Located) -> bool {
    one.place.segment.sequence == next.place.segment.sequence && one.place.end() <= u64::from(next.place.offset)
}

/// Reads nearby records in a single disk operation and appends the decoded entries to `entries`.
async fn read_neighbours(located: &[Located], entries: &mut Vec<Entry>) -> io::Result<()> {
    let (Some(first), Some(last)) = (located.first(), located.last()) else { return Ok(()) };
    let segment = &first.place.segment;
    let begin = u64::from(first.place.offset);
    let bytes = segment.file.read_at(begin, (last.place.end() - begin) as usize).await?;
    for entry in located {
        let from = (u64::from(entry.place.offset) - begin) as usize;
        let record = &bytes[from..from + entry.place.bytes as usize];
        let damage = match record::decode(record, &segment.salt) {
            Ok(Some(record::Decoded { content: Content::Entry(found), .. })) if found.log_id == entry.log_id => {
                entries.push(found);
                continue;
            }
            Ok(_) => "found a different record at this offset".to_owned(),
            Err(damage) => damage.to_string(),
        };
        let (path, offset, index) = (segment.path.display(), entry.place.offset, entry.log_id.index);
        let error = format!("entry {index} of the log, in {path} at offset {offset}, is damaged: {damage}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, error));
    }
    Ok(())
}
