//! Pages that a large range delete removed, kept for read views that were opened before the delete.

use super::page::SharedPage;
use crate::record::Stored;
use crate::scan::KeyRange;

/// The pages removed by one range delete.
pub(crate) struct RemovedPages {
    /// The revision of the delete.
    pub(crate) removed_at: u64,
    /// Non-empty pages in key order. They are shared with the history.
    pub(crate) pages: Vec<SharedPage>,
}

impl RemovedPages {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Stored> {
        self.starting_at(key).first()?.get(key)
    }

    /// Iterates over the records in `range`, in key order.
    pub(crate) fn range(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = &Stored> {
        let pages = self.starting_at(range.start());
        let count = pages.partition_point(|page| range.end().is_none_or(|end| page.first_key() < &end[..]));
        pages[..count].iter().flat_map(|page| page.range(range))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.pages.iter().map(|page| page.totals().bytes).sum()
    }

    /// Returns the pages that contain `key` or larger keys.
    fn starting_at(&self, key: &[u8]) -> &[SharedPage] {
        &self.pages[self.pages.partition_point(|page| page.last_key() < key)..]
    }
}
