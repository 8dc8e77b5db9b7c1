//! The waits before and after a leadership transfer.

use std::time::Duration;

use openraft::metrics::RaftMetrics;
use openraft::type_config::TypeConfigExt;
use tokio::time::timeout;

use crate::Raft;
use crate::types::{NodeId, TypeConfig};

/// Maximum number of consecutive disk syncs between the start of an election and the new leader's first commit.
const ELECTION_SYNCS: u32 = 8;

impl Raft {
    /// Estimates the time that a leader change would spend on disk syncs, at the voters' current sync latency.
    pub fn election_sync_time(&self) -> Duration {
        ELECTION_SYNCS * self.majority_sync()
    }

    /// Returns whether `member` answers one of the next heartbeats.
    ///
    /// Check this before a transfer. The leader stops serving when a transfer begins, so a transfer to a member that is
    /// down leaves the cluster without a leader until the next election.
    pub async fn is_answering(&self, member: NodeId) -> bool {
        let began = TypeConfig::now();
        // Look for a response to a request sent after `began`. `metrics.heartbeat` holds the send time of each member's
        // last acknowledged request.
        let has_answered = move |metrics: &RaftMetrics<TypeConfig>| {
            let sent = metrics.heartbeat.as_ref().and_then(|sent| *sent.get(&member)?);
            sent.is_some_and(|sent| *sent > began)
        };
        self.raft.wait(Some(self.answer_timeout())).metrics(has_answered, "an answer to a heartbeat").await.is_ok()
    }

    /// Waits until the new leader builds on its own first entry. It probes with that entry on a stream of its own, and
    /// opens the lasting stream only after the answer.
    ///
    /// Call this during shutdown, before closing the listener. If the leader could no longer connect, pending reads
    /// would wait for log entries until the process exits.
    pub async fn follow_successor(&self) {
        if self.is_leader() || !self.contact.is_there() {
            return;
        }
        if timeout(self.answer_timeout(), self.contact.matches_in(self.term())).await.is_err() {
            tracing::warn!("timed out waiting for the first log entry from the new leader");
        }
    }
}
