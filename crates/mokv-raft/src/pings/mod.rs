//! Pings the voters to detect network faults that heartbeats miss.
//!
//! Heartbeats test only the connections that the leader opens. Each member therefore pings every other voter, and a
//! voter pings the leader more often. A ping waits for neither a disk nor openraft. It carries the sender's [`Health`], so that each
//! voter can compare itself with the others.
//!
//! When entries or forwarded requests are overdue, the node also sends a large ping. This distinguishes a slow link
//! from one that drops large packets.
//!
//! The answers also carry the voters' clocks, by which keys expire (`clocks`).

mod clocks;
mod link;
pub(crate) mod slow_network;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::types::majority;
use mokv_base::types::units::{micros, millis};
use mokv_proto::internal::{Health, LeaderTime, LogId, PingRequest, PingResponse, Unacknowledged};
use mokv_store::Position;
use mokv_store::command::BatchTime;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;

use self::link::Timing;
pub use self::link::{Link, Quality};
use self::slow_network::is_slow;
use crate::identity::incarnation::{Start, Starts};
use crate::peer::is_refused;
use crate::types::{MemberInfo, NodeId};
use crate::{Leader, Raft, RaftOptions};

/// A follower pings its leader at least this many times within one ping timeout.
const PINGS_PER_PATIENCE: u32 = 4;

/// Interval between pings to a voter other than the leader, in heartbeat intervals.
const PEER_PING_HEARTBEATS: u32 = 2;

/// Size of a large ping in bytes. It fills at least one full packet, even with jumbo frames.
const LARGE_PING_BYTES: usize = 10_000;

/// Minimum and maximum time for which a node is barred from leading after it was replaced as an unhealthy leader. The
/// time doubles if the node becomes leader again afterwards and has to be replaced again.
const BAR_MIN: Duration = Duration::from_secs(60);
const BAR_MAX: Duration = Duration::from_secs(3600);

/// A disk counts as much slower than another if its writes take more than this many times as long.
const SLOWER_TIMES: u32 = 4;

/// Returns a node's current disk latency, taking any write in progress into account.
pub fn disk_delay(health: &Health) -> Duration {
    Duration::from_micros(health.disk_delay_us)
}

/// Returns whether the disk latency `delay` is both above `patience` and much higher than `other`.
pub fn is_much_slower(delay: Duration, other: Duration, patience: Duration) -> bool {
    delay >= patience && delay > SLOWER_TIMES * other
}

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

    /// Updates the status that this node reports in its pings. See [`Health`].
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

    /// Keeps one task running for each voter that this node pings.
    pub(crate) async fn ping_voters(self, tasks: Tasks) {
        loop {
            let voters = self.raft.voter_ids().filter(|voter| self.pinged_voter(*voter).is_some());
            for voter in voters.filter(|voter| self.links.to(*voter).is_none()) {
                self.links.lock().links.insert(voter, Link::new(self.links.timing, Instant::now()));
                let raft = self.clone();
                tasks.spawn(async move {
                    tokio::select! {
                        biased;
                        () = raft.ping(voter) => {}
                        () = raft.ping_large_on_demand(voter) => {}
                    }
                });
            }
            sleep(self.links.timing.interval).await;
        }
    }

    /// Returns the voters whose round-trip time is too long for the heartbeat interval.
    pub fn slow_links(&self) -> Vec<NodeId> {
        let mut links = self.links.all();
        links.retain(|_, link| is_slow(link.round_trip(), self.heartbeat_interval()));
        links.into_keys().collect()
    }

    /// Returns the name and address of `node` if this node pings it.
    fn pinged_voter(&self, node: NodeId) -> Option<MemberInfo> {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let is_member = stored.membership().get_node(&self.node_id).is_some();
        let pings = if mutant!(ReplicaDoesNotPing) { self.votes(self.node_id) } else { is_member };
        let is_pinged = pings && node != self.node_id && self.votes(node);
        stored.membership().get_node(&node).filter(|_| is_pinged).cloned()
    }

    /// Returns whether `node` is a voter.
    pub fn votes(&self, node: NodeId) -> bool {
        self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().any(|voter| voter == node)
    }

    /// Returns whether a majority of the voters have a link that satisfies the predicate `counted`. If this node is a
    /// voter, it always counts towards the majority.
    pub fn is_majority(&self, counted: impl Fn(&Link) -> bool) -> bool {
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

    async fn ping(&self, voter: NodeId) {
        let (mut leadership, mut due) = (self.leadership(), Instant::now());
        while let Some(info) = self.pinged_voter(voter) {
            let last_index = self.log.last().map_or(0, |last| last.index);
            let request =
                PingRequest { node_id: self.node_id, health: Some(self.health()), last_index, ..Default::default() };
            let sent = Instant::now();
            self.links.update(voter, |link| link.silent_since = link.silent_since.or(Some(sent)));
            let limit = self.answer_timeout().max(self.links.to(voter).map_or(Duration::ZERO, |link| link.patience()));
            let answer = self.network.ping(voter, &info, request, limit).await;
            self.links.update(voter, |link| match answer {
                Ok(answer) => link.note_answer(&answer, due.min(sent), sent, Instant::now()),
                Err(status) => link.is_refused = is_refused(&status),
            });
            let leads = leadership.borrow_and_update().leader.as_ref().is_some_and(|(leader, _)| *leader == voter);
            let interval =
                if leads && self.votes(self.node_id) { self.links.leader_interval } else { self.links.timing.interval };
            due = Instant::now().max(sent + interval);
            if timeout_at(due, leadership.changed()).await.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
        self.links.lock().links.remove(&voter);
    }

    /// Sends large pings to `voter` on demand, and repeats them until one is answered.
    async fn ping_large_on_demand(&self, voter: NodeId) {
        while let Some(link) = self.links.to(voter) {
            if link.large_silent_since.is_none() {
                link.large_wanted.notified().await;
            }
            let sent = Instant::now();
            self.links.update(voter, |link| link.large_silent_since = link.large_silent_since.or(Some(sent)));
            let limit = self.answer_timeout().max(link.patience());
            if let Some(info) = self.pinged_voter(voter)
                && self.ping_large(voter, &info, true, limit).await.is_ok()
            {
                self.links.update(voter, |link| link.large_silent_since = None);
            }
            sleep_until(sent + link.patience()).await;
        }
    }

    /// Sends a large ping to `member`. If `echo` is set, the answer is large too.
    pub async fn ping_large(
        &self,
        member: NodeId,
        info: &MemberInfo,
        echo: bool,
        limit: Duration,
    ) -> Result<(), Status> {
        let request = PingRequest { padding: vec![0; LARGE_PING_BYTES].into(), echo, ..PingRequest::default() };
        self.network.ping(member, info, request, limit).await.map(drop)
    }

    /// Answers another node's ping.
    pub fn answer_ping(&self, request: &PingRequest) -> PingResponse {
        // A ping without a health report is a large ping, which only tests the link.
        let Some(health) = request.health else {
            return PingResponse {
                padding: if request.echo { request.padding.clone() } else { Default::default() },
                ..Default::default()
            };
        };
        let is_back = self.links.update(request.node_id, |link| link.note_call(health, Instant::now()));
        if is_back == Some(true) && self.is_leader() {
            // The voter is reachable again. Reset openraft's backoff, which would otherwise delay the next append by up
            // to a second.
            let (raft, voter) = (self.raft.clone(), request.node_id);
            #[allow(clippy::disallowed_methods, reason = "the answer must not wait for openraft")]
            tokio::spawn(async move { drop(raft.trigger().reset_backoff([voter]).await) });
        }
        PingResponse { health: Some(self.health()), unacknowledged: self.unacknowledged(request), ..Default::default() }
    }

    /// Returns a summary of the entries that a follower has not acknowledged yet. `request` is the follower's ping.
    /// Returns `None` if the follower needs a snapshot, because that transfer can take arbitrarily long.
    fn unacknowledged(&self, request: &PingRequest) -> Option<Unacknowledged> {
        let after = self.matched(request.node_id)?.map_or(request.last_index, |entry| entry.index);
        let bytes = self.log.next_append_bytes(after);
        let is_in_log = self.log.purged().is_none_or(|purged| purged.index <= after);
        (is_in_log && bytes > 0).then_some(Unacknowledged { after, bytes })
    }

    /// Returns the health report that this node sends to the other voters.
    pub fn health(&self) -> Health {
        let State { served_in_term, is_stopping, .. } = *self.links.lock();
        Health {
            sync_us: micros(self.log.metrics().last_sync(Duration::MAX)),
            disk_delay_us: micros(self.log.writing_for().max(self.log.metrics().last_sync(2 * self.links.patience()))),
            doubtful_links: self.links.count_from(Quality::Doubtful),
            applied: self.applied.borrow().applied.map(|Position { term, index }| LogId { term, index }),
            served_in_term,
            declines_lead: is_stopping || !self.log.has_room(),
            is_barred: self.links.is_barred(self.node_id),
        }
    }

    /// Returns whether `voter` [could lead](Self::could_lead) and was not recently replaced as an unhealthy leader.
    pub fn is_fit_to_lead(&self, voter: NodeId) -> bool {
        let reports_bar = self.links.to(voter).and_then(|link| link.health).is_some_and(|health| health.is_barred);
        let is_barred = reports_bar || (self.links.is_barred(voter) && !mutant!(UnfitLeaderReturns));
        self.could_lead(voter) && !is_barred
    }

    /// Returns whether `voter` is reachable, keeps up with the log, and is about as healthy as this node or healthier.
    /// Only meaningful on the leader.
    pub fn could_lead(&self, voter: NodeId) -> bool {
        let Some(link) = self.links.to(voter) else { return false };
        let own = self.health();
        let is_as_good = |other: Health| {
            let is_slow = is_much_slower(disk_delay(&other), disk_delay(&own), self.links.patience());
            !other.declines_lead && !is_slow && other.doubtful_links <= own.doubtful_links
        };
        link.quality(Instant::now()) < Quality::Down
            && link.large_silent_since.is_none()
            && link.health.is_none_or(is_as_good)
            && self.lag_of(voter).is_some_and(|lag| !lag.is_excessive)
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

    /// Returns whether this node has a working leader. A follower must be in contact with the leader. The leader must
    /// have heard from a quorum within `limit`.
    pub fn has_working_leader(&self, limit: Duration) -> bool {
        match self.leader() {
            Leader::Unknown => false,
            Leader::ThisNode => self.has_quorum_within(limit),
            Leader::Other(..) => self.contact.is_there(),
        }
    }
}
