//! Lists the versions of a key: its kept versions, and then the older ones that the history still has.

use std::collections::VecDeque;

use bytes::Bytes;
use mokv_base::types::units::millis;
use mokv_proto::inspect::{KeyVersion, ListVersionsRequest, ListVersionsResponse};
use mokv_store::access::Needs;
use mokv_store::{ChunkLimit, Cursor, KeptVersions, KeyRange, Record, Version};

use crate::error::CallError;
use crate::gate::{Fresh, Gate};

/// Maximum total size of the versions in one page. A larger version gets a page of its own.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Size that a version counts with, apart from its value. It limits a page to about a thousand versions.
const VERSION_BYTES: usize = 1 << 10;

/// Number of revisions that are searched first. The history is read forwards, so a search from its beginning for every
/// page would be slow for a key that changes often.
const SEARCHED_REVISIONS_MIN: u64 = 4096;

fn bytes_of(version: &KeyVersion) -> usize {
    VERSION_BYTES + version.value.len()
}

/// The newest of the versions that a search of the history has found, oldest first. They are just too many for a page.
#[derive(Default)]
struct Found {
    versions: VecDeque<KeyVersion>,
    bytes: usize,
    /// The revision after which the search began.
    after: u64,
}

impl Found {
    /// Adds a newer version. Of several changes in one revision, only the last is a version.
    fn add(&mut self, version: KeyVersion) {
        if self.versions.back().is_some_and(|newest| newest.revision == version.revision) {
            self.bytes -= self.versions.pop_back().as_ref().map_or(0, bytes_of);
        }
        self.bytes += bytes_of(&version);
        self.versions.push_back(version);
        while self.versions.len() > 2 && self.bytes - bytes_of(&self.versions[0]) > PAGE_BYTES_MAX {
            self.bytes -= self.versions.pop_front().as_ref().map_or(0, bytes_of);
        }
    }

    fn exceeds_page(&self) -> bool {
        self.versions.len() > 1 && self.bytes > PAGE_BYTES_MAX
    }
}

impl Gate {
    /// Returns a page of a key's versions, newest first. If the floor withholds some of them, waits for it to fall.
    pub async fn versions(&self, _: Fresh, request: &ListVersionsRequest) -> Result<ListVersionsResponse, CallError> {
        let keys = KeyRange::key(request.key.clone());
        self.require(|| Needs::read(keys.clone()))?;
        let seen = self.node.store().records_seen();
        let mut page = self.page(&keys, request).await?;
        if page.withheld && self.above_floor(&keys, 0).await.is_ok() {
            page = self.page(&keys, request).await?;
        }
        self.check_kept_records(seen)?;
        self.require(|| Needs::read(keys))?;
        Ok(page)
    }

    async fn page(&self, keys: &KeyRange, request: &ListVersionsRequest) -> Result<ListVersionsResponse, CallError> {
        let (floor, store) = (self.node.floor().revision(), self.node.store());
        let KeptVersions { revision, keep, versions: kept } = store.versions(request.key.as_bytes());
        let before = Some(request.before_revision).filter(|before| *before > 0).unwrap_or(u64::MAX);
        let found = self
            .search_history(keys, request, kept.last().map_or(before, |oldest| before.min(oldest.revision)))
            .await?;

        let is_complete = !found.exceeds_page()
            && found.versions.front().is_none_or(|oldest| oldest.revision > found.after)
            && store.before_deletion(keys, found.after) == 0;
        let history_from = if is_complete { 1 } else { self.history_after() + 1 };
        let mut page = ListVersionsResponse { revision, keep_versions: keep, history_from, ..Default::default() };
        let kept = kept.into_iter().filter(|kept| kept.revision < before).map(|kept| of_kept(kept, request.keys_only));
        let (mut bytes, mut replaced_at) = (0, Some(request.before_revision).filter(|before| *before > 0));
        for version in kept.chain(found.versions.into_iter().rev()) {
            bytes += bytes_of(&version);
            page.withheld = replaced_at.is_some_and(|replaced_at| replaced_at <= floor);
            page.more = !page.withheld && bytes > PAGE_BYTES_MAX && !page.versions.is_empty();
            if page.withheld || page.more {
                break;
            }
            replaced_at = Some(version.revision);
            page.versions.push(version);
        }
        Ok(page)
    }

    /// Returns the revision after which every change is in the history, and readable.
    fn history_after(&self) -> u64 {
        self.node.store().history().oldest.max(self.node.store().purges().hidden_before)
    }

    /// Finds the key's newest versions before the revision `before` in the history.
    async fn search_history(
        &self,
        keys: &KeyRange,
        request: &ListVersionsRequest,
        before: u64,
    ) -> Result<Found, CallError> {
        let mut revisions = SEARCHED_REVISIONS_MIN;
        loop {
            let after = before.min(self.node.revision()).saturating_sub(revisions);
            let found = self.replay(keys, request, after, before).await?;
            if found.exceeds_page() || found.after <= self.history_after() {
                return Ok(found);
            }
            revisions = revisions.saturating_mul(4);
        }
    }

    /// Finds the version that was current at the revision `after`, and the later ones before the revision `before`.
    async fn replay(
        &self,
        keys: &KeyRange,
        request: &ListVersionsRequest,
        after: u64,
        before: u64,
    ) -> Result<Found, CallError> {
        let store = self.node.store();
        let current = store.get(request.key.as_bytes()).record;
        let written = |record: Record| self.of_history(record.mod_revision, Some(record), request.keys_only);
        let (mut found, mut cursor) = (Found { after, ..Found::default() }, Cursor::after(after));
        loop {
            // Begin again if the changes at the cursor are gone, so that the versions have no gap.
            let after = self.history_after();
            if cursor.revision() < after {
                (found, cursor) = (Found { after, ..Found::default() }, Cursor::after(after));
            }
            let Ok(chunk) = store.changes(cursor, keys, ChunkLimit::default()) else { continue };
            let is_end = chunk.is_end || chunk.changes.last().is_some_and(|last| last.revision >= before);
            for change in chunk.changes {
                let replaced = change.old.filter(|old| found.versions.is_empty() && old.mod_revision < before);
                replaced.into_iter().for_each(|old| found.add(written(old)));
                if change.revision < before {
                    found.add(self.of_history(change.revision, change.new, request.keys_only));
                }
            }
            if is_end {
                let unchanged = current.filter(|current| found.versions.is_empty() && current.mod_revision < before);
                unchanged.into_iter().for_each(|current| found.add(written(current)));
                return Ok(found);
            }
            cursor = store.skip_unrelated(chunk.next, keys);
            self.pause().await?;
        }
    }

    /// Describes a change in the history. `record` is `None` for a deletion.
    fn of_history(&self, revision: u64, record: Option<Record>, keys_only: bool) -> KeyVersion {
        let change = KeyVersion { revision, from_history: true, ..KeyVersion::default() };
        let Some(Record { value, create_revision, version, lease_id, deadline, .. }) = record else {
            return KeyVersion { deleted: true, ..change };
        };
        let ttl_ms = deadline.map_or(0, |deadline| millis(self.node.remaining(deadline)).max(1));
        let value = if keys_only { Bytes::new() } else { value };
        KeyVersion { value, create_revision, version, lease_id, ttl_ms, ..change }
    }
}

fn of_kept(kept: Version, keys_only: bool) -> KeyVersion {
    let deleted = kept.is_deletion();
    let Version {
        revision, time_ms, user, is_expiry: expired, value, create_revision, version, lease_id, ttl_ms, ..
    } = kept;
    let value = if keys_only { Bytes::new() } else { value };
    KeyVersion {
        revision,
        deleted,
        expired,
        time_ms,
        user,
        value,
        create_revision,
        version,
        lease_id,
        ttl_ms,
        from_history: false,
    }
}
