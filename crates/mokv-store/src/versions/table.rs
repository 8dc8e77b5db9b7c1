//! The records of all kept versions, and the cursors that snapshots read them with.

use std::mem;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use mokv_base::environment::lock::Locked;

use crate::map::page::SharedPage;
use crate::map::record_map::RecordMap;
use crate::map::size::Size;
use crate::record::Stored;
use crate::scan::{ChunkLimit, KeyRange};

type Dropped = Mutex<Vec<SharedPage>>;

/// An ordered map of records that never change once their revision is complete.
#[derive(Default)]
pub(super) struct Table {
    pub(super) map: RecordMap,
    /// The revision of each open [`VersionCursor`], and the list of the records that were dropped since it was opened.
    cursors: Vec<(u64, Weak<Dropped>)>,
    /// Dropped records that wait to be freed outside the store lock.
    discarded: Vec<SharedPage>,
}

/// Reads the records that a table had at one revision, while the table keeps changing.
///
/// It first reads the records that are still there, and then those that were dropped meanwhile. So the records come in
/// no particular order, and some may come twice.
pub(crate) struct VersionCursor {
    revision: u64,
    /// The part of the table that has not been read yet.
    rest: Option<KeyRange>,
    dropped: Arc<Dropped>,
    /// The dropped records, taken once the whole table has been read.
    last_pages: Vec<SharedPage>,
}

impl Table {
    /// Adds a record, and returns the size of the record that it replaced.
    pub(super) fn insert(&mut self, record: &Stored) -> Size {
        self.map.put(record.key(), |_| record.clone()).1.as_ref().map(Size::of_record).unwrap_or_default()
    }

    /// Drops the records in `range`, and returns their size.
    pub(super) fn remove(&mut self, range: &KeyRange) -> Size {
        let pages = self.map.remove_range(range);
        self.cursors.retain(|(revision, dropped)| {
            let Some(dropped) = dropped.upgrade() else { return false };
            let needed = pages.iter().filter(|page| page.records().iter().any(|one| one.mod_revision() <= *revision));
            dropped.locked().extend(needed.cloned());
            true
        });
        let mut size = Size::default();
        pages.iter().for_each(|page| size += Size::of_totals(&page.totals()));
        self.discarded.extend(pages);
        size
    }

    pub(super) fn take_discarded(&mut self) -> Vec<SharedPage> {
        mem::take(&mut self.discarded)
    }

    /// Opens a cursor. `revision` must be the store's current revision.
    pub(super) fn open(&mut self, revision: u64) -> VersionCursor {
        // End at the last record, because a restore goes on to append records that have old revisions.
        let all = KeyRange::all();
        let rest = self.map.range(&all).next_back().map(|last| KeyRange::spanning(&[], last.key()));
        let dropped = Arc::default();
        self.cursors.retain(|(_, dropped)| dropped.strong_count() > 0);
        self.cursors.push((revision, Arc::downgrade(&dropped)));
        VersionCursor { revision, rest, dropped, last_pages: Vec::new() }
    }

    /// Returns the cursor's next records, or `None` after the last ones.
    pub(super) fn read(&self, cursor: &mut VersionCursor, limit: ChunkLimit) -> Option<Vec<Stored>> {
        let mut records = Vec::new();
        match cursor.rest.take() {
            Some(rest) => {
                let mut bytes = 0;
                for record in self.map.range(&rest) {
                    let more = record.key().len() + record.value().len();
                    if records.len() >= limit.entries_max.max(1) || !limit.has_room(bytes, more) {
                        cursor.rest = Some(rest.clone().starting_at(Bytes::copy_from_slice(record.key())));
                        break;
                    }
                    bytes += more;
                    records.push(record.clone());
                }
                if cursor.rest.is_none() {
                    let dropped = mem::take(&mut cursor.dropped);
                    cursor.last_pages = mem::take(&mut dropped.locked());
                }
            }
            None => records.extend_from_slice(cursor.last_pages.pop()?.records()),
        }
        records.retain(|record| record.mod_revision() <= cursor.revision);
        Some(records)
    }
}
