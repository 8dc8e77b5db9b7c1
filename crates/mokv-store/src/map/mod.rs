//! The ordered map of live records: its pages, and the index that finds them.

pub(crate) mod hints;
pub(crate) mod key_count;
pub(crate) mod page;
pub(crate) mod page_index;
pub(crate) mod record_map;
pub(crate) mod removed_pages;
pub(crate) mod size;
