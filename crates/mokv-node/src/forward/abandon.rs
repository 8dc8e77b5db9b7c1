//! Fails forwarded requests as soon as the leader cannot answer them, without waiting for the connection to time out.
//!
//! A write without a request ID may be retried only if it had no effect. The follower's log can prove that. Suppose
//! that its last entry had term T and index N when it forwarded the write. The leader may only append the write in term
//! T, after index N. If entry N + 1 is committed in a later term, the write can never be committed.

use std::convert::Infallible;

use mokv_base::environment::mutants::mutant;
use mokv_cluster::health::{CutOff, until_cut_off};
use mokv_proto::internal::LogId;
use mokv_raft::log::Log;
use mokv_raft::types::{NodeId, log_id_to_proto};
use mokv_raft::{Raft, leader_changed};
use mokv_store::Progress;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Decides when to give up on the requests of one forwarding stream, and which writes are safe to retry.
#[derive(Clone)]
pub(crate) struct Abandon {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) progress: watch::Receiver<Progress>,
    pub(crate) cut_off: watch::Receiver<Option<CutOff>>,
    pub(crate) leader: NodeId,
}

impl Abandon {
    /// Returns the ID of this node's last log entry, to prove later that a forwarded write had no effect. The write
    /// carries that entry's term, and the leader may append the write only in that term.
    ///
    /// Returns `None` if the entry is not from the current term.
    pub(crate) fn last_entry(&self) -> Option<LogId> {
        let last = log_id_to_proto(&self.log.last()?);
        (last.term == self.raft.term_state().term()).then_some(last)
    }

    /// Returns whether the term of `entry` has ended without committing any later entry. If so, the writes that were
    /// forwarded after `entry` in that term had no effect.
    pub(crate) fn ends_its_term(&self, entry: LogId) -> bool {
        let later = self.progress.borrow().applied.filter(|applied| applied.term > entry.term);
        // Check that the log contains the applied entry. Right after a snapshot is installed, the log may still be
        // outdated.
        let is_final = later.is_some_and(|applied| self.log.has(applied.term, applied.index));
        is_final && (!self.log.has(entry.term, entry.index + 1) || mutant!(RepeatedWithoutProof))
    }

    /// Sends a large ping to the leader whenever a request stays unanswered for a while, to detect a link that drops
    /// large packets. `oldest` returns the sequence number of the oldest unanswered request.
    pub(crate) async fn watch_for_delays(&self, oldest: impl Fn() -> Option<u64>) -> Infallible {
        let mut before = None;
        loop {
            sleep(self.raft.links().leader_interval()).await;
            if before.is_some() && before == oldest() && !mutant!(StuckForwardIgnored) {
                self.raft.links().test_large_packets(self.leader);
            }
            before = oldest();
        }
    }

    /// Waits until the leader has been replaced or this node is cut off, and returns a message that says which.
    pub(crate) async fn until_hopeless(&self) -> String {
        tokio::select! {
            biased;
            () = self.until_replaced() => format!("the leader {} was replaced before it answered", self.raft.name_of(self.leader)),
            cut_off = until_cut_off(self.cut_off.clone()) => cut_off.to_string(),
        }
    }

    async fn until_replaced(&self) {
        let (raft, term) = (&self.raft, self.raft.term());
        leader_changed(raft.leadership(), self.leader).await;
        let link = raft.links().to(self.leader);
        let patience = link.as_ref().map_or(raft.answer_timeout(), |link| 2 * link.patience());
        let limit = patience + raft.election_sync_time();
        if link.is_some_and(|link| link.is_silent(Instant::now())) {
            // Wait for the new leader's first commit. Only then can the log show which forwarded writes had no effect
            // and are safe to retry.
            let mut progress = self.progress.clone();
            drop(timeout(limit, progress.wait_for(|now| now.applied.is_some_and(|applied| applied.term > term))).await);
        } else {
            // The old leader is reachable, so give it time to learn of the election and answer.
            sleep(limit).await;
        }
    }
}
