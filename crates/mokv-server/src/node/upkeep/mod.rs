//! Keeps the log and the change history within their sizes, and saves the history across a restart.

pub(super) mod compaction;
#[cfg(test)]
mod crash_tests;
pub(super) mod history;
pub(super) mod saved_history;
