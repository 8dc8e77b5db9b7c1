//! The leader's in-memory record of the backup's state. Checks and uploads update it, and status requests read it.

use mokv_store::{StateHash, Stats, Store};
use tokio::time::Instant;

use crate::format::names::BaseName;
use crate::{End, Span};

/// A summary of the store, used to detect changes that need an upload. Every change by a client alters the summary,
/// except for lease renewals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Content([u64; 6]);

impl Content {
    /// Returns a summary of the store's content, and the statistics that the summary is based on.
    pub(crate) fn of(store: &Store) -> (Self, Stats) {
        let (rules, purges) = (store.access().version(), store.settled_purges());
        let stats = store.stats();
        (Self([rules, purges, stats.revision, stats.keys, stats.sessions, stats.leases]), stats)
    }
}

/// What the leader has learned about the backup in its current term.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ledger {
    /// The newest usable snapshot.
    pub(crate) base: Option<BaseName>,
    /// The latest point that can be restored from `base`.
    pub(crate) safe: End,
    /// What the store contained at the last upload. `None` before the first upload, and after an error or a defect.
    pub(crate) content: Option<Content>,
    /// The applied index and the state hash of the live store at the last upload.
    pub(crate) live_hash: Option<(u64, StateHash)>,
    /// When the store was first seen to have changes that the backup lacks.
    pub(crate) behind_since: Option<Instant>,
    pub(crate) checked: Option<Instant>,
    /// When the backup storage last responded: a check succeeded, or a part of a snapshot was uploaded.
    pub(crate) heard: Option<Instant>,
    pub(crate) error: Option<String>,
    /// Why the backup needs a new snapshot.
    pub(crate) defect: Option<String>,
    /// The snapshot that is being uploaded.
    pub(crate) uploading: Option<BaseName>,
    /// Unix time in milliseconds of the last successful test restore, or 0.
    pub(crate) proven_ms: u64,
    /// The time ranges that could be restored when all objects were last listed. Later uploads extend the newest range.
    pub(crate) history: Option<Vec<Span>>,
    /// Incremented whenever `history` is invalidated. A listing is discarded if this counter changed while it ran.
    pub(crate) breaks: u64,
    /// The backup folders that may contain writes lost in the last disk rollback, newest first. Empty until they have
    /// been listed.
    pub(crate) abandoned_lines: Vec<String>,
}

impl Ledger {
    pub(crate) fn forget_history(&mut self) {
        (self.history, self.breaks) = (None, self.breaks + 1);
    }

    /// Returns the time ranges that can be restored, oldest first. Returns only the newest range if `history` is
    /// `None`.
    pub(crate) fn spans(&self) -> Vec<Span> {
        let Some(base) = self.base else { return Vec::new() };
        let mut spans = self.history.clone().unwrap_or_default();
        let from_ms = spans.pop().map_or(base.time_ms, |last| last.from_ms);
        spans.push(Span { from_ms, until: self.safe });
        spans
    }
}
