//! Keeps the log, the change history and the process within their sizes, and saves the history across a restart.

pub(crate) mod compaction;
#[cfg(test)]
mod crash_tests;
pub(crate) mod history;
pub(crate) mod memory;
pub(crate) mod saved_history;
