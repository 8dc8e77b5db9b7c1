//! Pings the voters to detect network faults that heartbeats miss.
//!
//! Heartbeats test only the connections that the leader opens. Each member therefore pings every other voter, and a
//! voter pings the leader more often. A ping waits for neither a disk nor openraft. It carries the sender's
//! [`Health`], so that each voter can compare itself with the others, and the leader knows of full disks and quotas.
//!
//! When entries or forwarded requests are overdue, the node also sends a large ping. This distinguishes a slow link
//! from one that drops large packets.
//!
//! The answers also carry the voters' clocks, by which keys expire (`clocks`).

mod clocks;
mod exchange;
mod link;
mod quorum;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::types::units::micros;
use mokv_proto::internal::{Health, LeaderTime, LogId};
use mokv_store::Position;
use tokio::time::Instant;

use self::link::Timing;
pub use self::link::{Link, Quality};
use crate::types::NodeId;
use crate::{Raft, RaftOptions};

/// A follower pings its leader at least this many times within one ping timeout.
const PINGS_PER_PATIENCE: u32 = 4;

/// Interval between pings to a voter other than the leader, in heartbeat intervals.
const PEER_PING_HEARTBEATS: u32 = 2;

/// The health of the other voters and of the links to them, as measured by pings. Cheap to clone.
#[derive(Clone)]
pub struct Links {
    timing: Timing,
    leader_interval: Duration,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    links: BTreeMap<NodeId, Link>,
    /// The members whose latest ping says that they serve, and when it arrived. Includes learners, which have no link.
    serving: BTreeMap<NodeId, Instant>,
    /// What this node's verdict says about it.
    announced: Health,
}

impl Links {
    pub(crate) fn new(options: &RaftOptions) -> Self {
        let patience = options.patience();
        let timing = Timing { patience, interval: PEER_PING_HEARTBEATS * options.heartbeat_interval };
        let leader_interval = options.heartbeat_interval.min(patience / PINGS_PER_PATIENCE);
        let state = State { announced: Health { is_unready: true, ..Health::default() }, ..State::default() };
        Self { timing, leader_interval, state: Arc::new(Mutex::new(state)) }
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

    /// Sets what this node reports in its pings, apart from what [`Raft::health`] measures.
    pub fn announce(&self, health: Health) {
        self.lock().announced = health;
    }

    /// Returns the members whose latest ping says that they can serve clients.
    pub(crate) fn serving(&self) -> BTreeSet<NodeId> {
        self.lock().serving.keys().copied().collect()
    }
}

impl Raft {
    /// Returns the health of the other voters and of the links to them, as measured by pings.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns the voters to which a round trip takes more than half of the heartbeat interval. The other half is left
    /// for the follower to write to its disk.
    pub fn slow_links(&self) -> Vec<NodeId> {
        let mut links = self.links.all();
        links.retain(|_, link| link.round_trip() > self.heartbeat_interval() / 2);
        links.into_keys().collect()
    }

    /// Returns the voters that answer many pings late.
    pub fn poor_links(&self) -> Vec<NodeId> {
        let mut links = self.links.all();
        links.retain(|_, link| link.quality(Instant::now()) == Quality::Poor);
        links.into_keys().collect()
    }

    /// Returns the health report that this node sends to the other voters.
    pub fn health(&self) -> Health {
        let (now, disk_full, metrics) = (Instant::now(), !self.log.has_room(), self.log.metrics());
        let (announced, doubtful_links) = {
            let state = self.links.lock();
            (state.announced, state.links.values().map(|link| u32::from(link.quality(now) > Quality::Good)).sum())
        };
        Health {
            sync_us: micros(metrics.last_sync(Duration::MAX)),
            disk_delay_us: micros(self.log.writing_for().max(metrics.last_sync(2 * self.links.patience()))),
            doubtful_links,
            applied: self.applied.borrow().applied.map(|Position { term, index }| LogId { term, index }),
            declines_lead: announced.declines_lead || disk_full,
            disk_full,
            ..announced
        }
    }
}
