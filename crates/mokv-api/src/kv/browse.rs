//! The `Browse` call, which lists the keys and folders directly under a prefix, like a directory listing. Each folder
//! costs one lookup and a bounded count, no matter how many keys it contains. It also searches key names.

use std::time::Duration;

use bytes::Bytes;
use memchr::memmem::Finder;
use mokv_node::Named;
use mokv_proto::api::browse_request::Only;
use mokv_proto::api::{BrowseRequest, BrowseResponse, Folder};
use mokv_proto::pattern::KeyPattern;
use mokv_store::{ChunkLimit, KeyRange, View};
use tokio::time::Instant;
use tonic::Status;

use super::convert;
use super::operations::Operations;
use crate::call::delimiters::Delimiters;
use crate::call::status;

/// Default number of entries (keys and folders) per page.
const LIMIT: u32 = 100;

/// Maximum number of entries (keys and folders) per page.
const LIMIT_MAX: u32 = 1000;

/// Maximum number of keys to count when computing a folder's size.
const COUNTED_MAX: u64 = 10_000;

/// Maximum number of keys to count across all folders on one page.
const COUNTED_BY_PAGE_MAX: u64 = 1_000_000;

/// Number of keys to read at first, and after each folder. It is small because the listing jumps past each folder that
/// it finds, discarding any keys that it has read ahead. It doubles while no folder is found.
const CHUNK_KEYS: usize = 16;

/// Time after which a filtered page ends, even if it is not full. The client then sees its first results early.
const FILTER_TIME_MAX: Duration = Duration::from_millis(200);

/// Size limits for a glob pattern and for each chunk of keys matched against it. Both are small, because matching time
/// grows with the product of the two sizes.
const PATTERN_BYTES_MAX: usize = 256;
const PATTERN_CHUNK_BYTES: usize = 64 << 10;

impl Operations {
    pub(super) async fn browse(&self, request: BrowseRequest) -> Result<BrowseResponse, Status> {
        let mut page = Page::new(&request)?;
        let BrowseRequest { prefix, after, keys_only, revision, consistency, min_revision, .. } = request;
        let range = convert::range(prefix, String::new(), String::new(), self.limits())?;
        let freshness = convert::freshness_at(revision, convert::freshness(consistency, min_revision, 0)?);
        let fresh = self.gate.fresh_keys(freshness, Named::Nothing).await?;
        let view = self.gate.view(fresh, &range, revision).await?;
        page.answer.revision = view.revision();
        let mut left = page.behind(range, after);
        let (mut bytes_left, mut chunk_keys, began) = (self.limits().answer_bytes_max(), CHUNK_KEYS, Instant::now());
        while let Some(range) = left {
            let bytes_max = if page.pattern.is_some() { PATTERN_CHUNK_BYTES } else { ChunkLimit::default().bytes_max };
            let chunk = view.scan(&range, ChunkLimit { entries_max: chunk_keys, bytes_max });
            chunk_keys = ChunkLimit::default().entries_max.min(2 * chunk_keys);
            left = chunk.next.map(|next| range.clone().starting_at(next));
            for mut pair in chunk.pairs {
                let folder = page.folder_of(&pair.key);
                if folder.is_none() && !page.wants_key(&pair.key) {
                    page.answer.next = pair.key;
                    continue;
                }
                if page.room == 0 {
                    return Ok(page.answer);
                }
                if let Some(folder) = folder {
                    if folder.len() > bytes_left {
                        return Ok(page.answer);
                    }
                    bytes_left -= folder.len();
                    (left, chunk_keys) = (page.add_folder(&view, range, folder), CHUNK_KEYS);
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
            let is_filtered = page.only != Only::Unspecified || page.search.is_some() || page.pattern.is_some();
            if is_filtered && left.is_some() && !page.answer.next.is_empty() && began.elapsed() >= FILTER_TIME_MAX {
                return Ok(page.answer);
            }
            self.gate.pause().await?;
        }
        page.answer.next = Bytes::new();
        Ok(page.answer)
    }
}

/// A page of results being built. `answer.next` holds the last key or folder that was looked at.
struct Page {
    prefix_bytes: usize,
    delimiters: Delimiters,
    only: Only,
    /// Finds the text to search for, in lower case.
    search: Option<Finder<'static>>,
    pattern: Option<KeyPattern>,
    /// A buffer for the lower-case name of the key that is being searched.
    name: Vec<u8>,
    /// Number of entries that can still be added to the page.
    room: usize,
    /// Number of keys that may still be counted when computing the folder sizes for this page.
    countable: u64,
    answer: BrowseResponse,
}

impl Page {
    fn new(request: &BrowseRequest) -> Result<Self, Status> {
        let BrowseRequest { prefix, delimiter, other_delimiters, limit, search, pattern, .. } = request;
        let only = Only::try_from(request.only).map_err(|_| status::invalid("only", "unknown value"))?;
        let delimiters = Delimiters::new(delimiter, other_delimiters)?;
        let is_search = !search.is_empty() || !pattern.is_empty();
        if is_search && !delimiters.is_empty() {
            return Err(status::invalid("search", "a search covers all folders, so it cannot have a delimiter"));
        }
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(status::invalid("pattern", format!("a pattern may have {PATTERN_BYTES_MAX} bytes at most")));
        }
        let pattern = (!pattern.is_empty()).then(|| pattern.parse()).transpose();
        Ok(Self {
            pattern: pattern.map_err(|reason: String| status::invalid("pattern", reason))?,
            prefix_bytes: prefix.len(),
            delimiters,
            only,
            search: (!search.is_empty()).then(|| Finder::new(&search.to_ascii_lowercase()).into_owned()),
            name: Vec::new(),
            room: if *limit == 0 { LIMIT } else { LIMIT_MAX.min(*limit) } as usize,
            countable: COUNTED_BY_PAGE_MAX,
            answer: BrowseResponse::default(),
        })
    }

    /// Returns the prefix of the subfolder that contains `key`, or `None` if the key is not in a subfolder.
    fn folder_of(&self, key: &Bytes) -> Option<Bytes> {
        self.delimiters.folder_of(key, self.prefix_bytes)
    }

    /// Returns whether the page lists `key`, which is not in a subfolder.
    fn wants_key(&mut self, key: &[u8]) -> bool {
        let Self { search, name, .. } = self;
        self.only != Only::Folders
            && self.pattern.as_ref().is_none_or(|pattern| pattern.matches(key))
            && search.as_ref().is_none_or(|search| {
                name.clear();
                name.extend(key[self.prefix_bytes..].iter().map(u8::to_ascii_lowercase));
                search.find(name).is_some()
            })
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

    /// Adds a folder to the page, unless only keys were requested. Returns the part of `range` that comes after the folder.
    fn add_folder(&mut self, view: &View, range: KeyRange, folder: Bytes) -> Option<KeyRange> {
        if self.only != Only::Keys {
            let (keys, more) = count(view, KeyRange::prefix(folder.clone()), COUNTED_MAX.min(self.countable));
            self.countable -= keys;
            self.answer.folders.push(Folder { prefix: folder.clone(), keys, more });
            self.room -= 1;
        }
        self.answer.next = folder.clone();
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
            None => return (keys.min(most), keys > most),
        }
    }
    (keys, true)
}
