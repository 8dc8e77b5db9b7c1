//! The ordered map of live records: its pages, and the index that finds them.

pub(super) mod hints;
pub(super) mod key_count;
pub(super) mod page;
pub(super) mod page_index;
pub(super) mod record_map;
pub(super) mod removed_pages;
pub(super) mod size;
