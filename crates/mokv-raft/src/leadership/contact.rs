//! Tracks whether the leader can reach this node.
//!
//! Connectivity can be one-way. If the leader has a stale address for this node, the node can still call the leader but
//! receives no log entries.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Tracks when this node last received a request from the leader.
#[derive(Debug, Clone)]
pub struct LeaderContact {
    last: Arc<watch::Sender<Option<Instant>>>,
    /// Contact with the leader is considered lost after this long without a request. Spans several heartbeat intervals.
    within: Duration,
    /// The highest term in which a leader has seen this node's log match its own.
    matched_term: watch::Sender<u64>,
}

impl LeaderContact {
    pub(crate) fn new(within: Duration) -> Self {
        Self { last: Arc::default(), within, matched_term: watch::Sender::new(0) }
    }

    /// Records that a request from the leader has just arrived.
    pub(crate) fn note(&self) {
        self.last.send_if_modified(|last| {
            let had_contact = self.is_recent(*last);
            *last = Some(Instant::now());
            !had_contact
        });
    }

    /// Records that the leader expects this node to have an entry of `term`.
    pub(crate) fn note_match(&self, term: u64) {
        self.matched_term.send_if_modified(|matched| term > std::mem::replace(matched, term.max(*matched)));
    }

    /// Completes once the leader knows that this node has an entry of `term` or later.
    pub(crate) async fn matches_in(&self, term: u64) {
        // `wait_for` cannot fail, because `self` owns the sender.
        drop(self.matched_term.subscribe().wait_for(|matched| *matched >= term).await);
    }

    /// Returns `true` if a request from the leader arrived recently.
    pub fn is_there(&self) -> bool {
        self.is_recent(*self.last.borrow())
    }

    /// Returns when the last request from a leader arrived.
    pub fn last(&self) -> Option<Instant> {
        *self.last.borrow()
    }

    /// Returns `true` if a request from the leader arrived after `moment`.
    pub fn was_after(&self, moment: Instant) -> bool {
        self.last.borrow().is_some_and(|last| last > moment)
    }

    /// Returns a receiver that is notified when contact with the leader is established or restored.
    pub fn comes_back(&self) -> watch::Receiver<Option<Instant>> {
        self.last.subscribe()
    }

    fn is_recent(&self, last: Option<Instant>) -> bool {
        last.is_some_and(|last| last.elapsed() < self.within)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn notifies_only_when_contact_is_established() {
        let contact = LeaderContact::new(Duration::from_secs(1));
        let news = contact.comes_back();
        assert!(!contact.is_there());
        contact.note();
        assert!(contact.is_there() && news.has_changed().expect("a sender"));
        for (pause_ms, is_news) in [(900, false), (900, false), (1100, true)] {
            let news = contact.comes_back();
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
            assert_eq!(contact.is_there(), !is_news);
            contact.note();
            assert_eq!(news.has_changed().expect("a sender"), is_news);
        }
    }
}
