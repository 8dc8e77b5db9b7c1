//! The leader's in-memory record of the backup's state. Checks and uploads update it, and status requests read it.

use tokio::time::Instant;

use crate::backup::format::names::BaseName;
use crate::backup::{End, Span};
use crate::store::{StateHash, Stats, Store};

/// A summary of the store, used to detect changes that need an upload. Every change by a client alters the summary,
/// except for lease renewals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::backup) struct Content([u64; 6]);

impl Content {
    /// Returns a summary of the store's content, and the statistics that the summary is based on.
    pub(in crate::backup) fn of(store: &Store) -> (Self, Stats) {
        let (rules, purges) = (store.access().version(), store.settled_purges());
        let stats = store.stats();
        (Self([rules, purges, stats.revision, stats.keys, stats.sessions, stats.leases]), stats)
    }
}

/// What the leader has learned about the backup in its current term.
#[derive(Debug, Clone, Default)]
pub(in crate::backup) struct Ledger {
    /// The newest usable snapshot.
    pub(in crate::backup) base: Option<BaseName>,
    /// The latest point that can be restored from `base`.
    pub(in crate::backup) safe: End,
    /// What the store contained at the last upload. `None` before the first upload, and after an error or a defect.
    pub(in crate::backup) content: Option<Content>,
    /// The applied index and the state hash of the live store at the last upload.
    pub(in crate::backup) live_hash: Option<(u64, StateHash)>,
    /// When the store was first seen to have changes that the backup lacks.
    pub(in crate::backup) behind_since: Option<Instant>,
    pub(in crate::backup) checked: Option<Instant>,
    /// When the backup storage last responded: a check succeeded, or a part of a snapshot was uploaded.
    pub(in crate::backup) heard: Option<Instant>,
    pub(in crate::backup) error: Option<String>,
    /// Why the backup needs a new snapshot.
    pub(in crate::backup) defect: Option<String>,
    /// The snapshot that is being uploaded.
    pub(in crate::backup) uploading: Option<BaseName>,
    /// Unix time in milliseconds of the last successful test restore, or 0.
    pub(in crate::backup) proven_ms: u64,
    /// The time ranges that could be restored when all objects were last listed. Later uploads extend the newest range.
    pub(in crate::backup) history: Option<Vec<Span>>,
    /// Incremented whenever `history` is invalidated. A listing is discarded if this counter changed while it ran.
    pub(in crate::backup) breaks: u64,
    /// A warning about another backup folder: it lists purges that this cluster has not applied, or its list of purges
    /// is unreadable.
    pub(in crate::backup) other_purges: Option<String>,
    /// The backup folders that may contain writes lost in the last disk rollback, newest first. Empty until they have
    /// been listed.
    pub(in crate::backup) abandoned_lines: Vec<String>,
    /// Why expired objects could not be deleted.
    pub(in crate::backup) expiry_error: Option<String>,
}

impl Ledger {
    pub(in crate::backup) fn forget_history(&mut self) {
        (self.history, self.breaks) = (None, self.breaks + 1);
    }

    /// Returns the time ranges that can be restored, oldest first. Returns only the newest range if `history` is
    /// `None`.
    pub(in crate::backup) fn spans(&self) -> Vec<Span> {
        let Some(base) = self.base else { return Vec::new() };
        let mut spans = self.history.clone().unwrap_or_default();
        let from_ms = spans.pop().map_or(base.time_ms, |last| last.from_ms);
        spans.push(Span { from_ms, until: self.safe });
        spans
    }
}
