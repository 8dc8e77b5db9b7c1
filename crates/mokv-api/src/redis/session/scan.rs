//! `SCAN`, `KEYS` and `DBSIZE`. They need permission to read their whole range. Long searches run on another thread.

use bytes::Bytes;
use mokv_node::CallError;
use mokv_store::access::Needs;
use mokv_store::{ChunkLimit, KeyRange, View};
use tokio::time::Instant;

use super::Session;
use crate::redis::arguments::{integer, keyword};
use crate::redis::glob;
use crate::redis::reply::{Answer, Failure, Reply};

/// Maximum size of a list of keys.
const LIST_BYTES_MAX: usize = 16 << 20;

/// Maximum memory use of a list of keys, in bytes. The worst case is a full list of short keys.
const LIST_MEMORY_BYTES_MAX: usize = 3 * LIST_BYTES_MAX;

/// Maximum length of a pattern. It is limited because long patterns are slow to match.
const PATTERN_BYTES_MAX: usize = 1 << 10;

/// Number of keys that `SCAN` looks at without `COUNT`. Redis takes 10, but here every call costs a round trip between
/// the nodes.
const COUNT: usize = 250;

/// A search for the keys that match a pattern.
struct Search {
    /// The ranges to search, in ascending order.
    ranges: Vec<KeyRange>,
    /// Length of the database's prefix, which is removed from the returned keys.
    prefix_bytes: usize,
    pattern: Bytes,
    /// The number of keys to look at.
    count: usize,
    deadline: Instant,
}

impl Search {
    /// Returns the keys that match, and the key to continue at if the search stopped early.
    fn run(mut self, view: &View) -> (Vec<Reply>, Option<Bytes>) {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for range in self.ranges {
            let mut next = Some(range.start().clone());
            while let Some(from) = next {
                let (rest, limit) = (range.clone().starting_at(from), ChunkLimit::default());
                let is_over = self.count == 0 || bytes >= LIST_BYTES_MAX || Instant::now() >= self.deadline;
                let entries_max = if is_over { 1 } else { limit.entries_max.min(self.count) };
                let chunk = view.scan(&rest, ChunkLimit { entries_max, ..limit });
                if is_over && (chunk.next.is_some() || !chunk.pairs.is_empty()) {
                    return (found, Some(rest.start().clone()));
                }
                self.count -= chunk.pairs.len();
                let names = chunk.pairs.iter().map(|pair| &pair.key[self.prefix_bytes..]);
                for name in names.filter(|name| glob::matches(&self.pattern, name)) {
                    bytes += size_of::<Reply>() + name.len();
                    found.push(Reply::Bulk(Bytes::copy_from_slice(name)));
                }
                next = chunk.next;
            }
        }
        (found, None)
    }
}

impl Session {
    pub(super) async fn scan(&mut self, arguments: &[Bytes]) -> Answer {
        let cursor = std::str::from_utf8(&arguments[0]).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or_else(|| Failure::error("invalid cursor"))?;
        let (mut pattern, mut count, mut wants_strings) = (Bytes::from_static(b"*"), COUNT, true);
        for option in arguments[1..].chunks(2) {
            match (&*keyword(&option[0]), option.get(1)) {
                ("match", Some(value)) => pattern = value.clone(),
                ("count", Some(value)) => count = usize::try_from(integer(value)?).unwrap_or(0),
                ("type", Some(value)) => wants_strings = keyword(value) == "string",
                _ => return Err(Failure::syntax()),
            }
        }
        if count == 0 {
            return Err(Failure::syntax());
        }
        let remembered = self.user().remembered.clone();
        let unknown = || Failure::error("invalid cursor: it is too old, or its node is down. Start again at 0");
        let from = if cursor == 0 {
            Bytes::new()
        } else {
            remembered.find_cursor(cursor, self.gate().deadline()).await.ok_or_else(unknown)?
        };
        let (found, next) = if wants_strings { self.search(pattern, from, count).await? } else { (Vec::new(), None) };
        let next = next.map_or(0, |key| remembered.cursors().add(&key));
        Ok(Reply::Array(vec![Reply::text(next.to_string()), Reply::Array(found)]))
    }

    pub(super) async fn keys(&mut self, pattern: &Bytes) -> Answer {
        match self.search(pattern.clone(), Bytes::new(), usize::MAX).await? {
            (found, None) => Ok(Reply::Array(found)),
            (_, Some(_)) => {
                Err(Failure::error("there are too many keys for one reply, or the node is too busy: use SCAN"))
            }
        }
    }

    async fn search(&mut self, pattern: Bytes, from: Bytes, count: usize) -> Answer<(Vec<Reply>, Option<Bytes>)> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(Failure::error(format_args!("a pattern may have {PATTERN_BYTES_MAX} bytes at most")));
        }
        let start: Bytes = glob::literal_prefix(&pattern).into();
        // Matching a key can read it once for each byte of the pattern that follows its literal prefix.
        let is_short = count.saturating_mul((pattern.len() - start.len()).max(1)) <= COUNT;
        let range = KeyRange::prefix(self.database.key(&start)).starting_at(from);
        let ranges = self.database.ranges(&start).into_iter().map(|own| own.within(&range));
        let ranges = ranges.filter(|own| !own.is_empty()).collect();
        let bytes_max = count.saturating_mul(self.node().limits().key_bytes_max).min(LIST_MEMORY_BYTES_MAX);
        self.gate().reserve_result(bytes_max).await?;
        let (prefix_bytes, deadline) = (self.database.prefix().len(), self.gate().deadline());
        let search = Search { ranges, prefix_bytes, pattern, count, deadline };
        let gate = self.gate();
        let fresh = self.fresh_keys(&gate).await?;
        // Open the read view inside the job. An open view keeps old values in memory, and the job may have to wait for
        // a thread.
        let job = move || gate.latest_view(fresh, &range).map(|view| search.run(&view));
        Ok(if is_short { job() } else { self.budget.connection().compute(job).await.ok_or(CallError::Stopping)? }?)
    }

    pub(super) async fn count_keys(&mut self) -> Answer {
        let gate = self.gate();
        let fresh = self.fresh_keys(&gate).await?;
        let count = gate.key_count(fresh, self.database.ranges(&Bytes::new()));
        gate.require(|| Needs::read(KeyRange::prefix(self.database.prefix())))?;
        let count = count.ok_or_else(|| Failure::error("your permissions have just changed: try again"))?;
        Ok(Reply::number(count.keys))
    }
}
