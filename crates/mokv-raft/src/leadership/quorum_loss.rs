//! Lets the other voters replace a leader that has lost its quorum.
//!
//! A follower that hears from its leader does not vote for other nodes. A leader that reaches only a minority could
//! therefore block every election (openraft #2080). To prevent that, the leader goes quiet: it pauses heartbeats and
//! replication for long enough that the voters can elect a new leader.
//!
//! openraft's `quorum_loss_probe_interval` does the same, but does not end the pause when a majority is reachable
//! again. Those voters would then have to wait if they need the leader's entries, or else hold a needless election.

use std::time::Duration;

use mokv_base::environment::mutants::mutant;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::InstantOf;
use tokio::time::{Instant, sleep};

use crate::Raft;
use crate::replication::network::Network;
use crate::types::TypeConfig;

/// How long a leader without a quorum pauses its heartbeats, as a multiple of the maximum election timeout. A follower
/// waits one timeout for the leader lease to expire, and up to one more before it starts an election.
const QUIET_TIMEOUTS: u32 = 2;

/// Send time of the last request that a quorum acknowledged, or `None` if there has been none.
type Acknowledged = Option<InstantOf<TypeConfig>>;

fn acknowledged(metrics: &RaftMetrics<TypeConfig>) -> Acknowledged {
    // Use the current time if this node is the only voter. It is then a quorum by itself, but openraft updates
    // `last_quorum_acked` only when another member responds.
    match metrics.membership_config.membership().voter_ids().eq([metrics.id]) {
        true => Some(TypeConfig::now()),
        false => metrics.last_quorum_acked.map(|sent| *sent),
    }
}

impl Raft {
    /// Pauses heartbeats and replication whenever this node is the leader and loses its quorum. The pause lets the
    /// other voters elect a new leader.
    pub(crate) async fn give_way_without_quorum(self, network: Network) {
        let (mut leadership, mut led) = (self.leadership(), None);
        while let Ok(term) =
            leadership.wait_for(|now| now.is_leader() && led < Some(now.term)).await.map(|now| now.term)
        {
            led = Some(term);
            tokio::select! {
                biased;
                () = self.until_deposed(term) => network.set_quiet(false),
                () = self.watch_quorum(&network), if !mutant!(LeaderNeverQuiet) => {}
            }
        }
    }

    async fn watch_quorum(&self, network: &Network) {
        let mut ended_early = None;
        loop {
            let last = self.until_quorum_lost().await;
            tracing::debug!("no quorum has answered; holding back heartbeats, so that another node can be elected");
            network.set_quiet(true);
            // The pause normally ends as soon as a majority answers pings. But the network may deliver pings and lose
            // heartbeats. So if the previous pause ended early and the quorum did not return, pause for the full
            // period. That gives the voters time to elect another leader.
            let may_end_early = ended_early != Some(last);
            ended_early = tokio::select! {
                biased;
                () = self.until_quorum_regained() => None,
                () = self.until_majority_answers(), if may_end_early => Some(last),
                () = sleep(QUIET_TIMEOUTS * self.answer_timeout()) => None,
            };
            network.set_quiet(false);
            // Reset openraft's backoff, which would otherwise delay the next append by up to a second.
            drop(self.raft.trigger().reset_backoff([]).await);
        }
    }

    /// Waits until this leader has lost its quorum, which means that no quorum has acknowledged a request for
    /// [`Raft::answer_timeout`]. Always waits at least that long.
    async fn until_quorum_lost(&self) -> Acknowledged {
        let began = TypeConfig::now();
        loop {
            let last = acknowledged(&self.raft.metrics().borrow_watched());
            let end = last.map_or(began, |last| last.max(began)) + self.answer_timeout();
            if TypeConfig::now() >= end {
                return last;
            }
            TypeConfig::sleep_until(end).await;
        }
    }

    /// Waits until delayed acknowledgements show that this leader still has a quorum.
    async fn until_quorum_regained(&self) {
        let limit = self.answer_timeout();
        let is_recent = move |metrics: &_| acknowledged(metrics).is_some_and(|sent| TypeConfig::now() < sent + limit);
        if self.raft.wait(None).metrics(is_recent, "a quorum").await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until a majority of the voters has answered a ping. Pings are used because heartbeats would reset the
    /// voters' election timers.
    async fn until_majority_answers(&self) {
        let began = Instant::now();
        loop {
            sleep(self.links.leader_interval()).await;
            if self.is_majority(|link| link.answered > Some(began)) {
                return;
            }
        }
    }

    /// Returns the age of this leader's newest request that a quorum has acknowledged.
    pub fn quorum_age(&self) -> Option<Duration> {
        acknowledged(&self.raft.metrics().borrow_watched()).map(|sent| openraft::Instant::elapsed(&sent))
    }
}
