//! The `Browse` call, which lists the keys and folders directly under a prefix, like a directory listing. Each folder
//! costs one lookup and a bounded count, no matter how many keys it contains.

use bytes::Bytes;
use mokv_proto::api::{BrowseRequest, BrowseResponse, Folder};
use tokio::time::Instant;
use tonic::Status;

use super::convert;
use super::operations::Operations;
use crate::rpc::call::bill::Bill;
use crate::rpc::call::status;
use crate::store::access::Asker;
use crate::store::{ChunkLimit, KeyRange, View};

/// Default number of entries (keys and folders) per page.
const LIMIT: u32 = 100;

/// Maximum number of entries (keys and folders) per page.
const LIMIT_MAX: u32 = 1000;

/// Maximum number of keys to count when computing a folder's size.
const COUNTED_MAX: u64 = 10_000;

/// Maximum number of keys to count across all folders on one page.
const COUNTED_BY_PAGE_MAX: u64 = 1_000_000;

/// Number of keys to read at a time. It is small because the listing jumps past each folder that it finds, discarding
/// any keys that it has read ahead.
const CHUNK_KEYS: usize = 16;

impl Operations {
    pub(super) async fn browse(
        &self,
        asker: &Asker,
        bill: &Bill,
        request: BrowseRequest,
        deadline: Instant,
    ) -> Result<BrowseResponse, Status> {
        let BrowseRequest { prefix, delimiter, after, limit, keys_only, revision, consistency, min_revision } = request;
        let range = convert::range(prefix.clone(), String::new(), String::new(), self.limits())?;
        let freshness = convert::freshness_at(revision, convert::freshness(consistency, min_revision, 0)?);
        self.read_barrier(freshness, deadline).await?;
        let view = self.view(asker, bill, &range, revision).await?;
        let mut page = Page {
            prefix_bytes: prefix.len(),
            delimiter: delimiter.into_bytes(),
            room: if limit == 0 { LIMIT } else { limit.min(LIMIT_MAX) } as usize,
            countable: COUNTED_BY_PAGE_MAX,
            answer: BrowseResponse { revision: view.revision(), ..BrowseResponse::default() },
        };
        let mut left = page.behind(range, after);
        let mut bytes_left = self.limits().answer_bytes_max();
        while let Some(range) = left {
            let limit = ChunkLimit { entries_max: CHUNK_KEYS.min(page.room + 1), ..ChunkLimit::default() };
            let chunk = view.scan(&range, limit);
            left = chunk.next.map(|next| range.clone().starting_at(next));
            for mut pair in chunk.pairs {
                if page.room == 0 {
                    return Ok(page.answer);
                }
                if let Some(folder) = page.folder_of(&pair.key) {
                    if folder.len() > bytes_left {
                        return Ok(page.answer);
                    }
                    bytes_left -= folder.len();
                    left = page.add_folder(&view, range, folder);
                    break;
                }
                if keys_only {
                    pair.record.value = Bytes::new();
                }
                let size = pair.key.len() + pair.record.value.len();
                if size > bytes_left && !page.answer.pairs.is_empty() {
                    return Ok(page.answer);
                }
                bytes_left = bytes_left.saturating_sub(size);
                page.answer.next = pair.key.clone();
                page.answer.pairs.push(convert::stored_pair(pair, view.revision(), &self.remaining()));
                page.room -= 1;
            }
            if Instant::now() >= deadline {
                return Err(status::deadline_exceeded());
            }
            tokio::task::yield_now().await;
        }
        page.answer.next = Bytes::new();
        Ok(page.answer)
    }
}

/// A page of results being built. `answer.next` holds the last key or folder that was added.
struct Page {
    prefix_bytes: usize,
    delimiter: Vec<u8>,
    /// Number of entries that can still be added to the page.
    room: usize,
    /// Number of keys that may still be counted when computing the folder sizes for this page.
    countable: u64,
    answer: BrowseResponse,
}

impl Page {
    /// Returns the prefix of the subfolder that contains `key`, or `None` if the key is not in a subfolder.
    fn folder_of(&self, key: &Bytes) -> Option<Bytes> {
        let name = key.get(self.prefix_bytes..)?;
        if self.delimiter.is_empty() {
            return None;
        }
        let at = name.windows(self.delimiter.len()).position(|part| part == self.delimiter)?;
        Some(key.slice(..self.prefix_bytes + at + self.delimiter.len()))
    }

    /// Returns the part of `range` that comes after the key or folder `last`.
    fn behind(&self, range: KeyRange, last: Bytes) -> Option<KeyRange> {
        if last.is_empty() {
            return Some(range);
        }
        let end = match self.folder_of(&last) {
            // Skip past all keys in the folder. If the folder extends to the end of the key space, nothing is left to
            // list.
            Some(folder) => KeyRange::prefix(folder).end()?.clone(),
            None => [&last[..], &[0]].concat().into(),
        };
        Some(range.starting_at(end))
    }

    /// Adds a folder to the page and returns the part of `range` that comes after the folder.
    fn add_folder(&mut self, view: &View, range: KeyRange, folder: Bytes) -> Option<KeyRange> {
        let (keys, more) = count(view, KeyRange::prefix(folder.clone()), COUNTED_MAX.min(self.countable));
        self.countable -= keys;
        self.answer.folders.push(Folder { prefix: folder.clone(), keys, more });
        self.answer.next = folder.clone();
        self.room -= 1;
        self.behind(range, folder)
    }
}

/// Counts up to `most` keys in a range. Also returns whether the range has more keys.
fn count(view: &View, mut range: KeyRange, most: u64) -> (u64, bool) {
    let mut keys = 0;
    while keys < most {
        let limit = ChunkLimit::default();
        let left = usize::try_from(most - keys).unwrap_or(usize::MAX);
        let (counted, next) = view.count(&range, ChunkLimit { entries_max: limit.entries_max.min(left), ..limit });
        keys += counted;
        match next {
            Some(next) => range = range.starting_at(next),
            None => return (keys, false),
        }
    }
    (keys, true)
}
