//! Handles `DEL` and `UNLINK` with many keys, which applications use to clear a cache.
//!
//! Such a command does not read its keys first, so it cannot conflict with concurrent writes.

use std::sync::Arc;

use bytes::Bytes;
use mokv_store::KeyRange;
use mokv_store::access::Needs;

use super::Session;
use crate::redis::attempt::Bulk;
use crate::redis::decode::is_delete;
use crate::redis::reply::{Answer, Reply};
use crate::redis::step::Step;

/// Maximum number of keys for which `DEL` and `UNLINK` run as ordinary commands. With more keys, they use
/// `delete_many`.
const FEW_KEYS_MAX: usize = 1000;

/// Maximum number of keys in one commit. Deleting them holds the store's lock for about 0.1 s.
const PART_KEYS_MAX: usize = 100_000;

/// Maximum encoding overhead per key, in bytes.
const KEY_OVERHEAD_BYTES: usize = 4;

impl Session {
    pub(super) fn deletes_many(&self, words: &[Bytes]) -> bool {
        let has_many = words.len() > FEW_KEYS_MAX + 1 && is_delete(&words[0]);
        has_many && !self.multi.is_open()
    }

    /// Deletes the keys in one commit if they fit, and otherwise in several. Each commit has its own timeout.
    pub(super) async fn delete_many(&mut self, names: &[Bytes]) -> Answer {
        let mut keys: Vec<Bytes> = names.iter().map(|name| self.database.key(name)).collect();
        keys.sort_unstable();
        // Check all permissions first, so that a refusal deletes nothing.
        self.gate().require(|| {
            let ranges: Vec<KeyRange> = keys.iter().cloned().map(KeyRange::key).collect();
            Needs { read: ranges.clone(), write: ranges, ..Needs::default() }
        })?;
        let (mut rest, mut deleted) = (&keys[..], 0);
        while !rest.is_empty() {
            let (part, later) = rest.split_at(part_length(rest, self.node().limits().request_bytes_max));
            let steps = Arc::new(vec![Step::Bulk(Bulk::Keys(part.to_vec()))]);
            match self.run(&steps, 0).await.remove(0) {
                Reply::Integer(count) => deleted += count,
                Reply::Error(error) | Reply::Denied(error) if rest.len() < keys.len() => {
                    return Ok(Reply::Error(format!(
                        "OUTCOME_UNKNOWN only a part of the keys is known to be deleted: repeat the command ({error})"
                    )));
                }
                error => return Ok(error),
            }
            rest = later;
        }
        Ok(Reply::Integer(deleted))
    }
}

/// Returns how many of `keys` go into the next commit, which is at least one.
fn part_length(keys: &[Bytes], bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fits = |key: &&Bytes| {
        bytes += key.len() + KEY_OVERHEAD_BYTES;
        bytes <= bytes_max
    };
    keys.iter().take(PART_KEYS_MAX).take_while(fits).count().max(1)
}
