//! Derives from the pings what holds for a majority of the voters, such as the time.

use std::ops::RangeInclusive;
use std::time::Duration;

use mokv_base::types::majority;
use mokv_base::types::units::millis;
use mokv_store::command::BatchTime;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::clocks;
use super::link::Link;
use crate::Raft;
use crate::types::NodeId;

impl Raft {
    /// Returns whether `node` is a voter.
    pub fn votes(&self, node: NodeId) -> bool {
        self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().any(|voter| voter == node)
    }

    /// Returns whether a majority of the voters have a link that satisfies the predicate `counted`. If this node is a
    /// voter, it always counts towards the majority.
    pub(crate) fn is_majority(&self, counted: impl Fn(&Link) -> bool) -> bool {
        let (own, links) = (usize::from(self.votes(self.node_id)), self.links.all());
        own + links.values().filter(|link| counted(link)).count() >= majority(own + links.len())
    }

    /// Returns the median of the voters' wall clocks as a Unix time, or `None` if too few voters have responded
    /// recently.
    ///
    /// A majority of the clocks show this time or later. `wall_time` is the time on this node's clock.
    pub fn majority_time(&self, wall_time: Duration) -> Option<Duration> {
        self.majority_time_bounds(wall_time).map(|bounds| *bounds.start())
    }

    /// Returns the time of a batch that has only the voters' clocks. See [`Raft::majority_time`].
    pub fn batch_time(&self, wall_time: Duration) -> Option<BatchTime> {
        let (earliest, latest) = self.majority_time_bounds(wall_time)?.into_inner();
        Some(BatchTime { majority_ms: millis(earliest), doubt_ms: millis(latest - earliest), ..BatchTime::default() })
    }

    fn majority_time_bounds(&self, wall_time: Duration) -> Option<RangeInclusive<Duration>> {
        let (own, voters) = (self.votes(self.node_id).then_some(wall_time), self.raft.voter_ids().count());
        let samples = self.links.lock();
        clocks::majority_time(own, samples.links.values().filter_map(|link| link.clocks), voters, Instant::now())
    }

    /// Returns the median sync latency of the voters. A commit takes about that long.
    pub fn majority_sync(&self) -> Duration {
        let own = self.log.metrics().last_sync(Duration::MAX);
        let sync = |link: &Link| link.health.map_or(own, |health| Duration::from_micros(health.sync_us));
        let own_vote = self.votes(self.node_id).then_some(own);
        let mut syncs: Vec<_> = self.links.lock().links.values().map(sync).chain(own_vote).collect();
        syncs.sort();
        syncs.get(majority(syncs.len()) - 1).copied().unwrap_or(own)
    }
}
