//! Leadership transfer.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::metrics::RaftMetrics;
use openraft::type_config::TypeConfigExt;
use tokio::time::{Instant, timeout_at};

use crate::types::{NodeId, TypeConfig, log_id_to_proto};
use crate::{Member, Raft, RaftRole};

/// Maximum lag, in entries, for the target of a leadership transfer. The target can close a gap of this size during the
/// transfer.
const HAND_OVER_LAG_MAX: u64 = 1000;

/// Maximum time to wait for the new leader's first entry during shutdown.
const SUCCESSOR_MAX: Duration = Duration::from_secs(1);

/// Maximum number of consecutive disk syncs between the start of an election and the new leader's first commit.
const ELECTION_SYNCS: u32 = 8;

impl Raft {
    /// Estimates the time that a leader change would spend on disk syncs, at the voters' current sync latency.
    pub fn election_sync_time(&self) -> Duration {
        ELECTION_SYNCS * self.majority_sync()
    }

    /// Transfers leadership to a voter that satisfies `may_lead`. Prefers healthy voters, and then the most up-to-date.
    /// Waits up to `grace` for a new leader.
    ///
    /// Does nothing if this node is not the leader or no voter is eligible.
    pub async fn hand_over(&self, may_lead: impl Fn(&Member) -> bool, grace: Duration) {
        let mut leadership = self.leadership();
        if !self.is_leader() {
            return;
        }
        let others = self.members().into_iter().filter(|member| member.is_voter && member.node_id != self.node_id);
        let near = others.filter(|member| may_lead(member)).filter_map(|member| Some((member.lag?, member.node_id)));
        let near = near.filter(|(lag, _)| *lag <= HAND_OVER_LAG_MAX);
        let ranked: BTreeSet<_> = near.map(|(lag, voter)| (!self.is_fit_to_lead(voter), lag, voter)).collect();
        let deadline = Instant::now() + grace;
        let retry = *self.election_timeouts().start() / 2;
        for (.., to) in ranked.iter().cycle() {
            self.transfer_leader(*to).await;
            // Wait until another node leads, or until this node becomes a learner. A leader that was removed from the
            // cluster becomes a learner, and never hears from the new leader.
            let taken = leadership.wait_for(|now| {
                now.role == RaftRole::Learner || now.leader.as_ref().is_some_and(|(id, _)| *id != self.node_id)
            });
            match timeout_at(deadline.min(Instant::now() + retry), taken).await {
                Ok(_) => return tracing::info!(to, "leadership handed over"),
                Err(_) if Instant::now() < deadline => {
                    tracing::debug!(to, "the leadership transfer has not completed yet; retrying")
                }
                Err(_) => return tracing::warn!(to, ?grace, "no other node took over leadership in time"),
            }
        }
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

    /// Waits until this node has applied a log entry from the new leader, which proves that the leader has connected to
    /// it.
    ///
    /// Call this during shutdown, before closing the listener. If the leader could no longer connect, pending reads
    /// would wait for log entries until the process exits.
    pub async fn follow_successor(&self) {
        if self.is_leader() {
            return;
        }
        let term = self.term();
        let has_entry = move |metrics: &RaftMetrics<TypeConfig>| {
            metrics.last_applied.as_ref().is_some_and(|last| log_id_to_proto(last).term >= term)
        };
        let metrics = self.raft.wait(Some(SUCCESSOR_MAX));
        if metrics.metrics(has_entry, "an entry of the new leader").await.is_err() {
            tracing::warn!("timed out waiting for the first log entry from the new leader");
        }
    }
}
