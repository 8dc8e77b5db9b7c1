//! Pages that a large range delete removed, kept for read views that were opened before the delete.

use super::page::SharedPage;
use crate::store::record::Stored;
use crate::store::scan::KeyRange;

/// The pages removed by one range delete.
pub(in crate::store) struct RemovedPages {
    /// The revision of the delete.
    pub(in crate::store) removed_at: u64,
    /// Non-empty pages in key order. They are shared with the history.
    pub(in crate::store) pages: Vec<SharedPage>,
}

impl RemovedPages {
    pub(in crate::store) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.starting_at(key).first()?.get(key)
    }

    /// Iterates over the records in `range`, in key order.
    pub(in crate::store) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Stored> {
        let pages = self.starting_at(range.start());
        let count = pages.partition_point(|page| range.end().is_none_or(|end| page.first_key() < &end[..]));
        pages[..count].iter().flat_map(|page| page.range(range))
    }

    pub(in crate::store) fn memory_bytes(&self) -> usize {
        self.pages.iter().map(|page| page.totals().bytes).sum()
    }

    /// Returns the pages that contain `key` or larger keys.
    fn starting_at(&self, key: &[u8]) -> &[SharedPage] {
        &self.pages[self.pages.partition_point(|page| page.last_key() < key)..]
    }
}
