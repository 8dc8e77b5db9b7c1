//! Pings the voters to detect network faults that heartbeats miss.
//!
//! Heartbeats test only the connections that the leader opens. Each member therefore pings every other voter, and a
//! voter pings the leader more often. A ping waits for neither a disk nor openraft. It carries the sender's
//! [`Health`](mokv_proto::internal::Health), so that each voter can compare itself with the others.
//!
//! When entries or forwarded requests are overdue, the node also sends a large ping. This distinguishes a slow link
//! from one that drops large packets.
//!
//! The answers also carry the voters' clocks, by which keys expire (`clocks`).

mod clocks;
mod exchange;
mod fitness;
mod link;
mod quorum;
pub(crate) mod slow_network;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_proto::internal::LeaderTime;
use tokio::time::Instant;

pub use self::fitness::{disk_delay, is_much_slower};
use self::link::Timing;
pub use self::link::{Link, Quality};
use crate::identity::incarnation::{Start, Starts};
use crate::types::NodeId;
use crate::{Raft, RaftOptions};

/// A follower pings its leader at least this many times within one ping timeout.
const PINGS_PER_PATIENCE: u32 = 4;

/// Interval between pings to a voter other than the leader, in heartbeat intervals.
const PEER_PING_HEARTBEATS: u32 = 2;

/// Minimum and maximum time for which a node is barred from leading after it was replaced as an unhealthy leader. The
/// time doubles if the node becomes leader again afterwards and has to be replaced again.
const BAR_MIN: Duration = Duration::from_secs(60);
const BAR_MAX: Duration = Duration::from_secs(3600);

/// The health of the other voters and of the links to them, as measured by pings. Cheap to clone.
#[derive(Clone)]
pub struct Links {
    timing: Timing,
    leader_interval: Duration,
    starts: Starts,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    links: BTreeMap<NodeId, Link>,
    /// The nodes that were barred from leading because they were unhealthy leaders. May include this node.
    bars: BTreeMap<NodeId, Bar>,
    served_in_term: u64,
    is_stopping: bool,
}

/// A temporary ban on transferring leadership to a node that was an unhealthy leader.
struct Bar {
    end: Instant,
    /// Identifies the node's process at the time of the ban. A restart lifts the ban.
    start: Option<Start>,
    length: Duration,
}

impl Links {
    pub(crate) fn new(options: &RaftOptions, starts: Starts) -> Self {
        let patience = options.patience();
        let timing = Timing { patience, interval: PEER_PING_HEARTBEATS * options.heartbeat_interval };
        let leader_interval = options.heartbeat_interval.min(patience / PINGS_PER_PATIENCE);
        Self { timing, leader_interval, starts, state: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }

    fn update<T>(&self, voter: NodeId, update: impl FnOnce(&mut Link) -> T) -> Option<T> {
        self.lock().links.get_mut(&voter).map(update)
    }

    /// Returns the minimum time after which a leader counts as unresponsive. See [`RaftOptions::patience`].
    pub fn patience(&self) -> Duration {
        self.timing.patience
    }

    /// Returns the interval between the pings to the leader.
    pub fn leader_interval(&self) -> Duration {
        self.leader_interval
    }

    /// Returns the links to all other voters.
    pub fn all(&self) -> BTreeMap<NodeId, Link> {
        self.lock().links.clone()
    }

    /// Returns the link to `voter`.
    pub fn to(&self, voter: NodeId) -> Option<Link> {
        self.lock().links.get(&voter).cloned()
    }

    /// Returns an upper bound for the current time on the clocks that the leader uses to expire keys. Returns `None` if
    /// no leader has answered a ping recently.
    pub fn leader_time(&self) -> Option<LeaderTime> {
        clocks::leader_time(self.lock().links.values().filter_map(|link| link.clocks), Instant::now())
    }

    /// Returns whether another voter has seen cluster time run. This node has then not been through a full stop.
    pub fn has_seen_time_run(&self) -> bool {
        clocks::has_seen_time_run(self.lock().links.values().filter_map(|link| link.clocks))
    }

    /// Triggers a test of whether large packets reach `voter` and come back. Call this when entries or forwarded
    /// requests on that link are overdue.
    pub fn test_large_packets(&self, voter: NodeId) {
        self.update(voter, |link| link.large_wanted.notify_one());
    }

    /// Returns whether `voter` has left a ping unanswered for too long.
    pub(crate) fn is_silent(&self, voter: NodeId) -> bool {
        self.lock().links.get(&voter).is_some_and(|link| link.is_silent(Instant::now()))
    }

    /// Returns the number of links whose quality is `quality` or worse.
    pub fn count_from(&self, quality: Quality) -> u32 {
        let now = Instant::now();
        self.lock().links.values().map(|link| u32::from(link.quality(now) >= quality)).sum()
    }

    /// Updates the status that this node reports in its pings. See [`Health`](mokv_proto::internal::Health).
    pub fn announce(&self, served_in_term: u64, is_stopping: bool) {
        let mut state = self.lock();
        (state.served_in_term, state.is_stopping) = (served_in_term, is_stopping);
    }

    /// Temporarily bars leadership transfers to `node`, because it was an unhealthy leader.
    pub fn bar(&self, node: NodeId) {
        let (now, start, mut state) = (Instant::now(), self.starts.known(node), self.lock());
        let earlier = state.bars.remove(&node).filter(|bar| now < bar.end + BAR_MAX);
        let length = match earlier {
            None => BAR_MIN,
            // If the node is still barred, restart the period without doubling it. Otherwise the periods would grow
            // very long while no leader can commit, because the leadership then keeps moving between the voters.
            Some(bar) if now < bar.end && bar.start == start => bar.length,
            Some(bar) => BAR_MAX.min(2 * bar.length),
        };
        state.bars.insert(node, Bar { end: now + length, start, length });
    }

    fn is_barred(&self, node: NodeId) -> bool {
        let start = self.starts.known(node);
        self.lock().bars.get(&node).is_some_and(|bar| Instant::now() < bar.end && bar.start == start)
    }
}

impl Raft {
    /// Returns the health of the other voters and of the links to them, as measured by pings.
    pub fn links(&self) -> &Links {
        &self.links
    }
}
