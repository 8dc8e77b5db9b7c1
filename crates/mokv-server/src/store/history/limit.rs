//! Decides how much memory the history may use.

use std::time::Duration;

/// Changes are kept for this long if [`RecentHistory`] leaves room. Kubernetes compacts at the same age.
pub const RECENT_AGE: Duration = Duration::from_secs(5 * 60);

/// Lets the history exceed its size for changes that are younger than [`RECENT_AGE`]. The default allows nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RecentHistory {
    /// The history never exceeds its size.
    #[default]
    Off,
    /// The whole history may take this many bytes.
    UpTo(u64),
    /// The history may also use the part of these bytes that the data leaves free.
    SharedWithData(u64),
}

impl RecentHistory {
    /// Returns the most memory that a history of the given `size` may use. All figures are in bytes.
    pub(super) fn bytes_max(self, size: usize, data_bytes: usize) -> usize {
        let clamped = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        match self {
            Self::Off => size,
            Self::UpTo(bytes) => size.max(clamped(bytes)),
            Self::SharedWithData(bytes) => size.saturating_add(clamped(bytes).saturating_sub(data_bytes)),
        }
    }
}
