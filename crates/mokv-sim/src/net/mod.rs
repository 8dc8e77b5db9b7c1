//! The simulated network between nodes, with latency, packet loss and partitions. It models gRPC over TCP:
//!
//! - RPCs of the same class between two nodes share a connection.
//! - Lost messages are retransmitted, so they arrive late. Each stream stays in order, but separate RPCs may be
//!   reordered.
//! - A cut link delays all messages until it is healed, or until the keepalive times out and the connection fails.
//! - A firewall can block the connections that one host opens, and leave those that the other host opens.
//! - If a link loses large packets, the first large message holds up its whole connection.
//! - A process crash resets connections immediately. A machine failure is only detected by the keepalive.
//!
//! Unlike TCP, the network occasionally delivers a late duplicate of a vote or append request, which Raft must
//! tolerate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::environment::runtime::Tasks;
use mokv_net::Resolver;
use mokv_node::peer_service::PeerService;
use mokv_raft::peer::{ConnectionClass, MessageStream, PeerNetwork};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use crate::observer::Observer;
use crate::trace::Trace;

mod gossip;
mod names;
mod peer;

use crate::task::harness;
pub use gossip::gossip_addr;
pub use names::Names;
use peer::NodeNetwork;

/// Timeout for establishing a connection. Matches the production setting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum delay between a message and its duplicate.
const DUPLICATE_LAG_MAX: Duration = Duration::from_millis(2000);

/// Maximum number of messages in flight per stream and direction.
const WINDOW: usize = 64;

/// Time it takes to detect a dead connection. Keepalive pings are sent every 2 s and time out after 3 s.
const KEEP_ALIVE: std::ops::Range<Duration> = Duration::from_secs(3)..Duration::from_secs(5);

/// Maximum size in bytes of a message that still gets through a link that drops large packets.
const SMALL_BYTES_MAX: usize = 1400;

/// Initial TCP retransmission timeout. It doubles with each consecutive loss.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// Network conditions that apply to all messages: latency, loss, duplication and resets.
#[derive(Debug, Clone)]
pub struct Weather {
    /// Minimum one-way latency.
    pub latency_min: Duration,
    /// Maximum one-way latency, not counting retransmissions.
    pub latency_max: Duration,
    /// Probability that a message is lost and has to be retransmitted.
    pub loss: f64,
    /// Probability that a vote request, append request or gossip datagram is delivered twice.
    pub duplicate: f64,
    /// Probability that the connection is reset when a message is sent.
    pub reset: f64,
}

impl Default for Weather {
    fn default() -> Self {
        Self {
            latency_min: Duration::from_micros(50),
            latency_max: Duration::from_micros(800),
            loss: 0.0,
            duplicate: 0.0,
            reset: 0.0,
        }
    }
}

/// A handle to the simulated network. Cloning is cheap, and clones share the same state.
#[derive(Clone)]
pub struct Net {
    state: Arc<Mutex<State>>,
    /// Wakes waiting tasks whenever a link is healed or a connection breaks.
    changed: Arc<watch::Sender<u64>>,
    trace: Trace,
    observer: Observer,
}

struct State {
    rng: SmallRng,
    weather: Weather,
    hosts: Vec<Host>,
    /// Links that currently block all traffic, as `(from, to)` pairs of hosts.
    cut: BTreeSet<(usize, usize)>,
    /// Links on which a firewall refuses connections, as `(from, to)` pairs of hosts.
    refusing: BTreeSet<(usize, usize)>,
    /// The `(from, to)` host pairs where a firewall blocks connections opened by `from` to `to`.
    undiallable: BTreeSet<(usize, usize)>,
    /// The `(from, to)` links that lose large packets.
    narrow: BTreeSet<(usize, usize)>,
    /// Probability of message loss on each lossy `(from, to)` link. It overrides the network-wide loss rate.
    lossy: BTreeMap<(usize, usize), f64>,
    /// The feature levels that hosts report instead of their own.
    reported_levels: BTreeMap<usize, u32>,
    /// Whether the network carries the `confirm` RPC, with which a leader confirms its leadership before a read. If
    /// false, the RPC fails, and reads go through openraft instead.
    carries_rounds: bool,
    names: Names,
    /// Additional latency for each slow `(from, to)` link.
    slow: BTreeMap<(usize, usize), Duration>,
    connections: BTreeMap<(usize, usize, ConnectionClass), Connection>,
    /// Queues for incoming gossip traffic, by host.
    mailboxes: BTreeMap<usize, gossip::Mailbox>,
    /// If set, the next snapshot transfer is interrupted after this many chunks.
    snapshot_chunks_max: Option<u64>,
    /// Bandwidth of each link in bytes per second, or `None` if unlimited.
    bandwidth: Option<u64>,
    /// For each `(from, to)` link, the time at which all queued data will have been transmitted.
    sent_at: BTreeMap<(usize, usize), Instant>,
}

struct Host {
    service: Option<PeerService>,
    /// Whether the whole machine is down, so that connection attempts time out instead of being refused.
    is_silent: bool,
}

#[derive(Clone, Default)]
struct Connection {
    /// The host that opened the connection, and the host that accepted it. `None` for gossip, which uses a separate
    /// port and is therefore not affected by `block_dialling`.
    ends: Option<(usize, usize)>,
    broken: Arc<AtomicBool>,
    /// Whether the connection is stalled because a large packet was dropped.
    is_held_up: Arc<AtomicBool>,
}

impl Net {
    /// Creates a network with no hosts.
    pub fn new(rng: SmallRng, trace: Trace, observer: Observer) -> Self {
        let state = State {
            rng,
            weather: Weather::default(),
            hosts: Vec::new(),
            cut: BTreeSet::new(),
            refusing: BTreeSet::new(),
            undiallable: BTreeSet::new(),
            narrow: BTreeSet::new(),
            lossy: BTreeMap::new(),
            reported_levels: BTreeMap::new(),
            carries_rounds: true,
            names: Names::default(),
            slow: BTreeMap::new(),
            connections: BTreeMap::new(),
            mailboxes: BTreeMap::new(),
            snapshot_chunks_max: None,
            bandwidth: None,
            sent_at: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), changed: Arc::default(), trace, observer }
    }

    /// Adds a host and returns its index.
    pub fn add_host(&self) -> usize {
        let mut state = self.state();
        state.hosts.push(Host { service: None, is_silent: false });
        state.hosts.len() - 1
    }

    /// Returns the peer transport for the node on `host`. Outgoing streams run on the node's `tasks`.
    pub fn of_node(&self, host: usize, tasks: Tasks, resolver: Resolver) -> Arc<dyn PeerNetwork> {
        Arc::new(NodeNetwork { net: self.clone(), host, tasks, resolver, routes: Arc::default() })
    }

    /// Marks `host` as up and routes its incoming requests to `service`.
    pub fn up(&self, host: usize, service: PeerService) {
        let mut state = self.state();
        state.hosts[host].service = Some(service);
        state.hosts[host].is_silent = false;
        // Reset the host's existing connections, because they belonged to the previous process.
        self.break_of(&mut state, host);
    }

    /// Marks `host` as down. If `silently` is `true`, its connections are not reset, and peers only notice when their
    /// keepalive times out.
    pub fn down(&self, host: usize, silently: bool) {
        let mut state = self.state();
        state.hosts[host].service = None;
        state.mailboxes.remove(&host);
        state.hosts[host].is_silent = silently;
        if !silently {
            return self.break_of(&mut state, host);
        }
        drop(state);
        self.time_out(self.connections_of(host), |_| true);
    }

    /// Simulates a keepalive timeout: waits for the timeout, and then breaks `connections` if they are still blocked.
    fn time_out(&self, connections: Vec<Connection>, is_blocked: impl Fn(&State) -> bool + Send + 'static) {
        let (net, after) = (self.clone(), random_duration(&mut self.state().rng, KEEP_ALIVE));
        harness(async move {
            sleep(after).await;
            if is_blocked(&net.state()) {
                net.break_all(&connections);
            }
        });
    }

    /// Limits the bandwidth of each link. The limit applies to log entries, forwarded requests and snapshots.
    pub fn set_bandwidth(&self, bytes_per_second: u64) {
        self.state().bandwidth = Some(bytes_per_second);
    }

    /// Sets the network-wide latency and failure rates.
    pub fn set_weather(&self, weather: Weather) {
        self.state().weather = weather;
    }

    /// Blocks all traffic from one host to another. The reverse direction stays open.
    pub fn cut(&self, from: usize, to: usize) {
        if self.state().cut.insert((from, to)) {
            let between = connections(&self.state(), |key| [(from, to), (to, from)].contains(&(key.0, key.1)));
            self.time_out(between, move |state| state.cut.contains(&(from, to)));
        }
    }

    /// Blocks existing and new connections opened by `from` to `to`. Connections opened by `to` keep working.
    pub fn block_dialling(&self, from: usize, to: usize) {
        if self.state().undiallable.insert((from, to)) {
            let opened = connections(&self.state(), |key| (key.0, key.1) == (from, to));
            self.time_out(opened, move |state| state.undiallable.contains(&(from, to)));
        }
    }

    /// Drops the large packets from one host to another, as a link with a wrong MTU does.
    pub fn lose_large_packets(&self, from: usize, to: usize) {
        self.state().narrow.insert((from, to));
    }

    /// Makes the link between two hosts drop each message sent by `from` with probability `loss`.
    pub fn lose(&self, from: usize, to: usize, loss: f64) {
        self.state().lossy.insert((from, to), loss);
    }

    /// Resets the connections between two hosts and refuses new ones, as a firewall may do although both nodes are alive.
    pub fn refuse(&self, one: usize, other: usize) {
        let links = [(one, other), (other, one)];
        self.state().refusing.extend(links);
        let between = connections(&self.state(), |key| links.contains(&(key.0, key.1)));
        self.break_all(&between);
    }

    /// Makes `host` report the feature `level` to its peers, as another build would.
    pub fn report_level(&self, host: usize, level: u32) {
        self.state().reported_levels.insert(host, level);
    }

    /// Makes all confirmation rounds fail, so that every read takes the path through openraft.
    pub fn drop_rounds(&self) {
        self.state().carries_rounds = false;
    }

    /// Restores all links, as well as name resolution.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.refusing.clear();
        state.undiallable.clear();
        state.narrow.clear();
        state.lossy.clear();
        state.connections.values().for_each(|connection| connection.is_held_up.store(false, Ordering::Relaxed));
        state.names = Names::default();
        state.slow.clear();
        drop(state);
        self.notify();
    }

    /// Adds latency to all traffic from one host to another.
    pub fn slow_down(&self, from: usize, to: usize, by: Duration) {
        self.state().slow.insert((from, to), by);
    }

    /// Resets all connections to and from `host`, as a firewall or NAT device might.
    pub fn reset(&self, host: usize) {
        let mut state = self.state();
        self.break_of(&mut state, host);
    }

    /// Interrupts snapshot transfers until one completes. The first transfer fails at chunk 1, the second at chunk 2,
    /// and so on.
    pub fn break_snapshots(&self) {
        self.state().snapshot_chunks_max = Some(1);
    }

    /// Returns the number of chunks after which to interrupt this snapshot transfer. Each call raises the limit by one,
    /// so that the next transfer gets further.
    fn take_snapshot_chunks_max(&self) -> Option<u64> {
        let mut state = self.state();
        let now = state.snapshot_chunks_max;
        state.snapshot_chunks_max = now.map(|chunks| chunks + 1);
        now
    }

    fn connections_of(&self, host: usize) -> Vec<Connection> {
        connections(&self.state(), |key| key.0 == host || key.1 == host)
    }

    fn break_of(&self, state: &mut State, host: usize) {
        let broken = connections(state, |key| key.0 == host || key.1 == host);
        broken.iter().for_each(|connection| connection.broken.store(true, Ordering::Relaxed));
        self.notify();
    }

    fn break_all(&self, connections: &[Connection]) {
        connections.iter().for_each(|connection| connection.broken.store(true, Ordering::Relaxed));
        self.notify();
    }

    fn notify(&self) {
        self.changed.send_modify(|changes| *changes += 1);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a random latency for one message, or `None` if the connection should be reset instead.
    fn travel_time(&self, from: usize, to: usize) -> Option<Duration> {
        let mut state = self.state();
        let State { rng, weather, slow, lossy, .. } = &mut *state;
        if weather.reset > 0.0 && rng.random_bool(weather.reset) {
            return None;
        }
        // Skew the distribution so that most latencies are close to the minimum.
        let mut time =
            weather.latency_min + (weather.latency_max - weather.latency_min).mul_f64(rng.random::<f64>().powi(4));
        let mut wait = RETRANSMISSION;
        let loss = lossy.get(&(from, to)).copied().unwrap_or(weather.loss);
        while loss > 0.0 && wait < Duration::from_secs(5) && rng.random_bool(loss) {
            time += wait;
            wait *= 2;
        }
        Some(time + slow.get(&(from, to)).copied().unwrap_or_default())
    }

    /// Queues `bytes` on a link and returns the time at which they will have been transmitted. Returns `None` if
    /// bandwidth is unlimited, or if there is nothing to queue.
    fn transmit(&self, from: usize, to: usize, bytes: usize) -> Option<Instant> {
        let (now, mut state) = (Instant::now(), self.state());
        let bandwidth = state.bandwidth.filter(|_| bytes > 0)?;
        let sent_at = state.sent_at.entry((from, to)).or_insert(now);
        *sent_at = now.max(*sent_at) + Duration::from_secs_f64(bytes as f64 / bandwidth as f64);
        Some(*sent_at)
    }

    fn draw(&self, chance: impl FnOnce(&Weather) -> f64) -> bool {
        let mut state = self.state();
        let chance = chance(&state.weather);
        chance > 0.0 && state.rng.random_bool(chance)
    }

    fn draw_duration(&self, max: Duration) -> Duration {
        random_duration(&mut self.state().rng, Duration::ZERO..max)
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.state().cut.contains(&(from, to))
    }
}

fn connections(state: &State, which: impl Fn(&(usize, usize, ConnectionClass)) -> bool) -> Vec<Connection> {
    state.connections.iter().filter(|(key, _)| which(key)).map(|(_, connection)| connection.clone()).collect()
}

fn random_duration(rng: &mut SmallRng, range: std::ops::Range<Duration>) -> Duration {
    range.start + (range.end - range.start).mul_f64(rng.random())
}

/// One direction of a simulated connection.
#[derive(Clone)]
struct Way {
    net: Net,
    connection: Connection,
    from: usize,
    to: usize,
}

fn broken() -> Status {
    Status::unavailable("the connection broke")
}

impl Way {
    fn back(&self) -> Self {
        Self { from: self.to, to: self.from, ..self.clone() }
    }

    fn is_broken(&self) -> bool {
        self.connection.broken.load(Ordering::Relaxed)
    }

    fn is_blocked(&self) -> bool {
        let is_undiallable = self.connection.ends.is_some_and(|ends| self.net.state().undiallable.contains(&ends));
        is_undiallable || self.connection.is_held_up.load(Ordering::Relaxed) || self.net.is_cut(self.from, self.to)
    }

    /// Stalls the connection if the link drops packets of this size.
    fn hold_up_if_lost(&self, bytes: usize) {
        if bytes > SMALL_BYTES_MAX && self.net.state().narrow.contains(&(self.from, self.to)) {
            let is_held_up = self.connection.is_held_up.clone();
            is_held_up.store(true, Ordering::Relaxed);
            self.net.time_out(vec![self.connection.clone()], move |_| is_held_up.load(Ordering::Relaxed));
        }
    }

    /// Waits until the connection breaks.
    async fn broken(&self) {
        let mut changed = self.net.changed.subscribe();
        // `wait_for` can't fail, because `self` keeps the sender alive.
        drop(changed.wait_for(|_| self.is_broken()).await);
    }

    fn break_now(&self) {
        self.connection.broken.store(true, Ordering::Relaxed);
        self.net.notify();
    }

    /// Returns the earliest arrival time of a message sent now, or `None` if sending it resets the connection.
    fn arrival(&self) -> Option<Instant> {
        let Some(time) = self.net.travel_time(self.from, self.to) else {
            self.break_now();
            return None;
        };
        Some(Instant::now() + time)
    }

    /// Waits until the time `at` has passed and the link is not cut. Returns `false` if the connection breaks first.
    async fn arrive(&self, at: Instant) -> bool {
        let mut changed = self.net.changed.subscribe();
        let arrived = async {
            sleep_until(at).await;
            drop(changed.wait_for(|_| self.is_broken() || !self.is_blocked()).await);
        };
        tokio::select! {
            biased;
            () = self.broken() => false,
            () = arrived => !self.is_broken(),
        }
    }

    /// Waits for one message to cross the link. Fails if the connection breaks.
    async fn travel(&self) -> Result<(), Status> {
        let at = self.arrival().ok_or_else(broken)?;
        if self.arrive(at).await { Ok(()) } else { Err(broken()) }
    }

    /// Sends the messages from `input` over the link in order, and returns the receiving end of the stream. The stream
    /// ends when `input` ends or the connection breaks.
    ///
    /// `on_send` is called for each message and returns its size in bytes.
    fn stream<T: Send + 'static>(
        &self,
        sender: &Tasks,
        mut input: MessageStream<T>,
        on_send: impl Fn(&T) -> usize + Send + 'static,
    ) -> (MessageStream<T>, AbortHandle) {
        let (sent, received) = mpsc::channel(WINDOW);
        let way = self.clone();
        let pump = sender.spawn(async move {
            let mut last = Instant::now();
            loop {
                let next = tokio::select! {
                    biased;
                    () = way.broken() => None,
                    next = input.next() => next,
                };
                let Some(message) = next else { return };
                let bytes = on_send(&message);
                way.hold_up_if_lost(bytes);
                if let Some(sent_at) = way.net.transmit(way.from, way.to, bytes) {
                    sleep_until(sent_at).await;
                }
                let Some(at) = way.arrival() else { return };
                last = last.max(at);
                if sent.send((last, message)).await.is_err() {
                    return;
                }
            }
        });
        let arriving = stream::unfold((received, self.clone()), |(mut received, way)| async move {
            let (at, message) = received.recv().await?;
            way.arrive(at).await.then_some((message, (received, way)))
        });
        (arriving.boxed(), pump.abort_handle())
    }
}
