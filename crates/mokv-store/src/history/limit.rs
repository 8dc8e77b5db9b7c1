//! Decides how much memory the history may use.

use std::time::Duration;

/// How long changes are kept if memory allows. This matches Kubernetes' compaction interval.
pub const RECENT_AGE: Duration = Duration::from_secs(5 * 60);

/// Extra memory that the history may use to keep changes younger than [`RECENT_AGE`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RecentHistory {
    /// No extra memory. The history stays within its configured size.
    #[default]
    Off,
    /// The history may grow to at most this many bytes in total.
    UpTo(u64),
    /// The history and the stored data share this many bytes. The history may exceed its configured size by whatever
    /// the data leaves free.
    SharedWithData(u64),
}

impl RecentHistory {
    /// Returns the history's memory limit, given its configured `size` and the size of the data. All values are in
    /// bytes.
    pub(super) fn bytes_max(self, size: usize, data_bytes: usize) -> usize {
        let clamped = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        match self {
            Self::Off => size,
            Self::UpTo(bytes) => size.max(clamped(bytes)),
            Self::SharedWithData(bytes) => size.saturating_add(clamped(bytes).saturating_sub(data_bytes)),
        }
    }
}
