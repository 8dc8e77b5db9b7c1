//! The simulated network between nodes, with latency, packet loss and partitions. It models gRPC over TCP:
//!
//! - RPCs of the same class between two nodes share a connection.
//! - Lost messages are retransmitted, so they arrive late. Each stream stays in order, but separate RPCs may be
//!   reordered.
//! - A cut link delays all messages until it is healed, or until the keepalive times out and the connection fails.
//! - A process crash resets connections immediately. A machine failure is only detected by the keepalive.
//!
//! Unlike TCP, the network occasionally delivers a late duplicate of a vote or append request, which Raft must
//! tolerate.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::{
    AppendRequest, AppendResponse, ForwardRequest, ForwardResponse, SnapshotChunk, SnapshotResponse, VoteRequest,
};
use mokv_server::environment::runtime::Tasks;
use mokv_server::node::peer_service::PeerService;
use mokv_server::peer::{
    Answer, AnswerStream, Caller, ConnectionClass, MessageStream, Peer, PeerNetwork, Question, Target,
};
use mokv_server::raft::types::NodeId;
use prost::Message;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use crate::describe;
use crate::observer::Observer;
use crate::trace::Trace;

mod gossip;

pub use gossip::gossip_addr;

/// Maximum number of messages in flight per stream and direction.
const WINDOW: usize = 64;

/// Timeout for establishing a connection. Matches the production setting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time it takes to detect a dead connection. Keepalive pings are sent every 2 s and time out after 3 s.
const KEEP_ALIVE: std::ops::Range<Duration> = Duration::from_secs(3)..Duration::from_secs(5);

/// Initial TCP retransmission timeout. It doubles with each consecutive loss.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// Maximum delay between a message and its duplicate.
const DUPLICATE_LAG_MAX: Duration = Duration::from_millis(2000);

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
    /// Whether hostnames can be resolved.
    has_names: bool,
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
    addr: String,
    service: Option<PeerService>,
    /// Whether the whole machine is down, so that connection attempts time out instead of being refused.
    is_silent: bool,
}

#[derive(Clone)]
struct Connection {
    broken: Arc<AtomicBool>,
}

impl Net {
    /// Creates a network with no hosts.
    pub fn new(rng: SmallRng, trace: Trace, observer: Observer) -> Self {
        let state = State {
            rng,
            weather: Weather::default(),
            hosts: Vec::new(),
            cut: BTreeSet::new(),
            has_names: true,
            slow: BTreeMap::new(),
            connections: BTreeMap::new(),
            mailboxes: BTreeMap::new(),
            snapshot_chunks_max: None,
            bandwidth: None,
            sent_at: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), changed: Arc::default(), trace, observer }
    }

    /// Adds a host with the given address and returns its index.
    pub fn add_host(&self, addr: String) -> usize {
        let mut state = self.state();
        state.hosts.push(Host { addr, service: None, is_silent: false });
        state.hosts.len() - 1
    }

    /// Returns the peer transport for the node on `host`. Outgoing streams run on the node's `tasks`.
    pub fn of_node(&self, host: usize, tasks: Tasks) -> Arc<dyn PeerNetwork> {
        Arc::new(NodeNetwork { net: self.clone(), host, tasks })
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
        let after = random_duration(&mut state.rng, KEEP_ALIVE);
        drop(state);
        let (net, old) = (self.clone(), self.connections_of(host));
        harness(async move {
            sleep(after).await;
            net.break_all(&old);
        });
    }

    /// Limits the bandwidth of each link for log replication and snapshot transfers.
    pub fn set_bandwidth(&self, bytes_per_second: u64) {
        self.state().bandwidth = Some(bytes_per_second);
    }

    /// Sets the network-wide latency and failure rates.
    pub fn set_weather(&self, weather: Weather) {
        self.state().weather = weather;
    }

    /// Blocks all traffic from one host to another. The reverse direction stays open.
    pub fn cut(&self, from: usize, to: usize) {
        let mut state = self.state();
        if !state.cut.insert((from, to)) {
            return;
        }
        let after = random_duration(&mut state.rng, KEEP_ALIVE);
        let is_between =
            |key: &(usize, usize, ConnectionClass)| (key.0, key.1) == (from, to) || (key.1, key.0) == (from, to);
        let held: Vec<Connection> = connections(&state, is_between);
        drop(state);
        let net = self.clone();
        harness(async move {
            sleep(after).await;
            if net.state().cut.contains(&(from, to)) {
                net.break_all(&held);
            }
        });
    }

    /// Makes hosts unreachable by hostname, to simulate stale DNS records. IP addresses keep working.
    pub fn forget_names(&self) {
        self.state().has_names = false;
    }

    /// Restores all cut and slow links, as well as name resolution.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cut.clear();
        state.has_names = true;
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
        let State { rng, weather, slow, .. } = &mut *state;
        if weather.reset > 0.0 && rng.random_bool(weather.reset) {
            return None;
        }
        // Skew the distribution so that most latencies are close to the minimum.
        let mut time =
            weather.latency_min + (weather.latency_max - weather.latency_min).mul_f64(rng.random::<f64>().powi(4));
        let mut wait = RETRANSMISSION;
        while weather.loss > 0.0 && wait < Duration::from_secs(5) && rng.random_bool(weather.loss) {
            time += wait;
            wait *= 2;
        }
        Some(time + slow.get(&(from, to)).copied().unwrap_or_default())
    }

    /// Queues `bytes` on a link and returns the time at which they will have been transmitted. Returns `None` if
    /// bandwidth is unlimited.
    fn transmit(&self, from: usize, to: usize, bytes: usize) -> Option<Instant> {
        let (now, mut state) = (Instant::now(), self.state());
        let bandwidth = state.bandwidth?;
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

/// Spawns a task that belongs to the simulator, so that killing or pausing a node doesn't affect it.
#[allow(clippy::disallowed_methods)]
pub(crate) fn harness(task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    tokio::spawn(task).abort_handle()
}

/// One node's `PeerNetwork` implementation, backed by the simulated network.
struct NodeNetwork {
    net: Net,
    host: usize,
    tasks: Tasks,
}

impl PeerNetwork for NodeNetwork {
    fn peer(&self, caller: &Caller, target: &Target, class: ConnectionClass) -> Arc<dyn Peer> {
        Arc::new(SimPeer {
            net: self.net.clone(),
            from: self.host,
            tasks: self.tasks.clone(),
            caller: caller.clone(),
            target: target.clone(),
            class,
        })
    }
}

/// An RPC client from one simulated node to another.
struct SimPeer {
    net: Net,
    from: usize,
    tasks: Tasks,
    caller: Caller,
    target: Target,
    class: ConnectionClass,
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
            drop(changed.wait_for(|_| self.is_broken() || !self.net.is_cut(self.from, self.to)).await);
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
                if let Some(sent_at) = way.net.transmit(way.from, way.to, on_send(&message)) {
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

/// Guard that cancels an RPC when dropped. The remote handler is aborted after one network delay.
struct Cancellation {
    way: Way,
    at_caller: Option<AbortHandle>,
    at_callee: AbortHandle,
}

impl Drop for Cancellation {
    fn drop(&mut self) {
        if let Some(pump) = &self.at_caller {
            pump.abort();
        }
        if self.at_callee.is_finished() {
            return;
        }
        let (way, callee) = (self.way.clone(), self.at_callee.clone());
        harness(async move {
            // Wait for the cancellation to cross the network. Ignore errors, because the remote handler must also be
            // aborted if the connection breaks.
            drop(way.travel().await);
            callee.abort();
        });
    }
}

/// A response stream that cancels its RPC when dropped.
struct Answers<T> {
    stream: AnswerStream<T>,
    _cancellation: Cancellation,
}

impl<T> Stream for Answers<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.stream.as_mut().poll_next(context)
    }
}

impl SimPeer {
    /// Returns the connection to the target node for this traffic class, opening it if necessary.
    async fn connect(&self) -> Result<Way, Status> {
        let net = &self.net;
        let addr = &self.target.rpc_addr;
        let refused = |why: &str| {
            net.trace.count("net.not connected");
            Status::new(Code::Unavailable, format!("can't connect to {addr}: {why}"))
        };
        let to = self.host().ok_or_else(|| refused("no such host"))?;
        let key = (self.from, to, self.class);
        if let Some(connection) = net.state().connections.get(&key).filter(|now| !now.broken.load(Ordering::Relaxed)) {
            return Ok(Way { net: net.clone(), connection: connection.clone(), from: self.from, to });
        }
        let begin = Instant::now();
        let connection = Connection { broken: Arc::default() };
        let way = Way { net: net.clone(), connection: connection.clone(), from: self.from, to };
        let reaching = async {
            way.travel().await?;
            let is_silent = {
                let state = net.state();
                let host = &state.hosts[to];
                host.is_silent && host.service.is_none()
            };
            if is_silent {
                std::future::pending::<()>().await;
            }
            way.back().travel().await
        };
        tokio::select! {
            biased;
            reached = reaching => reached?,
            () = sleep_until(begin + CONNECT_TIMEOUT) => return Err(refused("timed out")),
        }
        if net.state().hosts[to].service.is_none() {
            let mut status = refused("connection refused");
            status.set_source(Arc::new(io::Error::from(io::ErrorKind::ConnectionRefused)));
            return Err(status);
        }
        let mut state = net.state();
        let shared = state.connections.entry(key).or_insert_with(|| connection.clone());
        if shared.broken.load(Ordering::Relaxed) {
            *shared = connection;
        }
        let connection = shared.clone();
        drop(state);
        Ok(Way { connection, ..way })
    }

    /// Resolves the target's address to a host index.
    fn host(&self) -> Option<usize> {
        let (state, addr) = (self.net.state(), &self.target.rpc_addr);
        if let Ok(addr) = addr.parse::<SocketAddr>() {
            return (0..state.hosts.len()).find(|host| gossip::gossip_addr(*host).ip() == addr.ip());
        }
        state.hosts.iter().position(|host| host.addr == *addr).filter(|_| state.has_names)
    }

    fn to(&self) -> Result<NodeId, Status> {
        self.target.node_id.ok_or_else(|| Status::internal("the RPC target has no node ID"))
    }

    /// Returns the remote node's service if the node accepts the caller. Join requests skip the identity check.
    fn service(&self, way: &Way, is_join: bool) -> Result<PeerService, Status> {
        let service = self.net.state().hosts[way.to].service.clone().ok_or_else(broken)?;
        if !is_join {
            service.node().admit(&self.caller.envelope(self.to()?))?;
        }
        Ok(service)
    }

    /// Returns the remote node's service for a streaming RPC, like [`SimPeer::service`]. Also checks that the remote
    /// node isn't running on an old copy of its data directory. This check has no simulated network delay.
    fn streamed(&self, way: &Way) -> Result<PeerService, Status> {
        let service = self.service(way, false).inspect_err(|status| self.caller.note_refusal(status))?;
        self.caller.admit_answer(self.to()?, service.node().starts().own())?;
        Ok(service)
    }

    fn note(&self, way: &Way, what: impl fmt::Display) {
        self.net.trace.note(format_args!("{}>{} {what}", way.from, way.to));
    }

    /// Performs a unary RPC. The handler runs as a task on the remote node and is aborted if the call is cancelled.
    async fn unary<Q, A, F, R>(
        &self,
        name: &'static str,
        request: Q,
        is_join: bool,
        serve: F,
    ) -> Result<(A, usize), Status>
    where
        Q: fmt::Debug + Send + 'static,
        A: Send + 'static,
        F: FnOnce(PeerService, Q) -> R + Send + 'static,
        R: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let way = self.connect().await?;
        self.net.trace.count(format!("peer.{name}"));
        way.travel().await?;
        let mut start = None;
        let answered = match self.service(&way, is_join) {
            Ok(service) => {
                start = Some(service.node().starts().own().clone()).filter(|_| !is_join);
                let tasks = service.node().tasks().clone();
                let handler = tasks.spawn(async move { serve(service, request).await });
                let _cancellation =
                    Cancellation { way: way.clone(), at_caller: None, at_callee: handler.abort_handle() };
                tokio::select! {
                    biased;
                    answered = handler => match answered {
                        Ok(answered) => answered,
                        Err(_) => {
                            // The remote node died. Wait for the connection to break, because a caller can't detect a
                            // machine failure until the keepalive times out.
                            way.broken().await;
                            Err(broken())
                        }
                    },
                    () = way.broken() => Err(broken()),
                }
            }
            Err(status) => Err(status),
        };
        way.back().travel().await?;
        let answer = answered.inspect_err(|status| self.caller.note_refusal(status))?;
        if let Some(start) = start {
            self.caller.admit_answer(self.to()?, &start)?;
        }
        Ok((answer, way.to))
    }

    /// Performs a bidirectional streaming RPC.
    async fn streaming<Q, A, F, R>(
        &self,
        name: &'static str,
        requests: MessageStream<Q>,
        on_request: impl Fn(&Way, &Q) -> usize + Send + 'static,
        on_answer: impl Fn(&Way, &A) + Send + 'static,
        serve: F,
    ) -> Result<AnswerStream<A>, Status>
    where
        Q: Send + 'static,
        A: Send + 'static,
        F: FnOnce(PeerService, MessageStream<Q>) -> R + Send + 'static,
        R: Future<Output = Result<AnswerStream<A>, Status>> + Send + 'static,
    {
        let way = self.connect().await?;
        self.net.trace.count(format!("peer.{name}"));
        let there = way.clone();
        let (arriving, at_caller) = way.stream(&self.tasks, requests, move |request| on_request(&there, request));
        way.travel().await?;
        let service = self.streamed(&way)?;
        let (opened, opening) = oneshot::channel();
        let (answers, answered) = mpsc::channel(1);
        let callee = service.node().tasks().clone();
        let back = way.back();
        let is_complete = Arc::new(AtomicBool::new(false));
        let complete = is_complete.clone();
        let handler = callee.spawn(async move {
            let mut stream = match serve(service, arriving).await {
                Ok(stream) => stream,
                Err(status) => return drop(opened.send(Err(status))),
            };
            drop(opened.send(Ok(())));
            while let Some(answer) = stream.next().await {
                if let Ok(answer) = &answer {
                    on_answer(&back, answer);
                }
                if answers.send(answer).await.is_err() {
                    return;
                }
            }
            complete.store(true, Ordering::Relaxed);
        });
        let cancellation =
            Cancellation { way: way.clone(), at_caller: Some(at_caller), at_callee: handler.abort_handle() };
        tokio::select! {
            biased;
            opened = opening => match opened {
                Ok(opened) => opened?,
                Err(_) => {
                    way.broken().await;
                    return Err(broken());
                }
            },
            () = way.broken() => return Err(broken()),
        }
        way.back().travel().await?;
        let sending = stream::unfold(answered, |mut answered| async move { Some((answered.recv().await?, answered)) });
        let (arrived, _) = way.back().stream(&callee, sending.boxed(), |_| 0);
        // If the remote node died before finishing the stream, end with a connection error rather than a clean EOF.
        let end = stream::once(async move {
            if is_complete.load(Ordering::Relaxed) && !way.is_broken() {
                return None;
            }
            way.broken().await;
            Some(Err(broken()))
        });
        let stream = arrived.chain(end.filter_map(std::future::ready)).boxed();
        Ok(Answers { stream, _cancellation: cancellation }.boxed())
    }

    /// Delivers a duplicate of a request after a random delay, and discards the response.
    fn duplicate<F, R>(&self, way: &Way, what: &'static str, deliver: F)
    where
        F: FnOnce(PeerService) -> R + Send + 'static,
        R: Future<Output = ()> + Send + 'static,
    {
        duplicate(&self.net, way.to, self.caller.clone(), self.target.node_id, what, deliver);
    }
}

fn duplicate<F, R>(net: &Net, to: usize, caller: Caller, node_id: Option<u64>, what: &'static str, deliver: F)
where
    F: FnOnce(PeerService) -> R + Send + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    let (net, lag) = (net.clone(), net.draw_duration(DUPLICATE_LAG_MAX));
    harness(async move {
        sleep(lag).await;
        let Some(service) = net.state().hosts[to].service.clone() else { return };
        let meant = node_id.map(|id| service.node().admit(&caller.envelope(id)));
        if !matches!(meant, Some(Ok(()))) {
            return;
        }
        net.trace.note(format_args!(">{to} {what} once more"));
        net.trace.count(format!("fault.duplicate {what}"));
        let tasks = service.node().tasks().clone();
        tasks.spawn(deliver(service));
    });
}

#[tonic::async_trait]
impl Peer for SimPeer {
    async fn append(&self, requests: MessageStream<AppendRequest>) -> Result<AnswerStream<AppendResponse>, Status> {
        let (net, observer) = (self.net.clone(), self.net.observer.clone());
        let (caller, node_id) = (self.caller.clone(), self.target.node_id);
        let on_request = {
            let observer = observer.clone();
            move |way: &Way, request: &AppendRequest| {
                net.trace.note(format_args!("{}>{} {}", way.from, way.to, describe::append(request)));
                observer.append(way.from, request);
                if net.draw(|weather| weather.duplicate) {
                    let again = request.clone();
                    duplicate(&net, way.to, caller.clone(), node_id, "append", |service| async move {
                        let once = stream::once(async { again }).boxed();
                        if let Ok(mut answers) = service.append(once).await {
                            while answers.next().await.is_some() {}
                        }
                    });
                }
                request.encoded_len()
            }
        };
        let trace = self.net.trace.clone();
        let on_answer = move |way: &Way, answer: &AppendResponse| {
            trace.note(format_args!("{}>{} {}", way.from, way.to, describe::append_answer(answer)));
            // Report the response to the observer as soon as the follower sends it, even if it never reaches the
            // leader.
            if let Some(node_id) = node_id {
                observer.append_answer(node_id, way.from, answer);
            }
        };
        self.streaming("Append", requests, on_request, on_answer, |service, requests| async move {
            service.append(requests).await
        })
        .await
    }

    async fn snapshot(&self, chunks: MessageStream<SnapshotChunk>) -> Result<SnapshotResponse, Status> {
        let way = self.connect().await?;
        self.net.trace.count("peer.Snapshot");
        self.note(&way, "snapshot begins");
        let (there, chunks_max) = (way.clone(), self.net.take_snapshot_chunks_max());
        let sent = AtomicU64::new(0);
        let on_chunk = move |chunk: &SnapshotChunk| {
            if Some(sent.fetch_add(1, Ordering::Relaxed) + 1) == chunks_max {
                there.net.trace.count("fault.snapshot broken");
                there.break_now();
            }
            chunk.encoded_len()
        };
        let (arriving, at_caller) = way.stream(&self.tasks, chunks, on_chunk);
        way.travel().await?;
        let service = self.streamed(&way)?;
        let tasks = service.node().tasks().clone();
        let handler = tasks.spawn(async move { service.snapshot(arriving).await });
        let _cancellation =
            Cancellation { way: way.clone(), at_caller: Some(at_caller), at_callee: handler.abort_handle() };
        let answered = tokio::select! {
            biased;
            answered = handler => match answered {
                Ok(answered) => answered,
                Err(_) => {
                    way.broken().await;
                    Err(broken())
                }
            },
            () = way.broken() => Err(broken()),
        };
        way.back().travel().await?;
        if answered.is_ok() {
            self.net.trace.count("net.snapshot received");
            self.net.state().snapshot_chunks_max = None;
        }
        self.note(&way, format_args!("snapshot ends: {:?}", answered.as_ref().map(drop).map_err(Status::message)));
        answered
    }

    async fn forward(&self, requests: MessageStream<ForwardRequest>) -> Result<AnswerStream<ForwardResponse>, Status> {
        let trace = self.net.trace.clone();
        let on_request = {
            let trace = trace.clone();
            move |way: &Way, request: &ForwardRequest| {
                trace.note(format_args!("{}>{} forward {}", way.from, way.to, request.items.len()));
                if request.items.iter().any(|item| matches!(item.call, Some(Call::Command(_)))) {
                    trace.count(format!("forward.{}>{}", way.from, way.to));
                }
                0
            }
        };
        let on_answer = move |way: &Way, answer: &ForwardResponse| {
            trace.note(format_args!("{}>{} forwarded {}", way.from, way.to, answer.results.len()));
        };
        self.streaming("Forward", requests, on_request, on_answer, |service, requests| async move {
            service.forward(requests).await
        })
        .await
    }

    async fn ask(&self, question: Question) -> Result<Answer, Status> {
        if matches!(question, Question::Vote(_)) && self.net.draw(|weather| weather.duplicate) {
            let (way, again) = (self.connect().await?, question.clone());
            self.duplicate(&way, "vote", move |service| async move { drop(service.ask(again).await) });
        }
        let name = match &question {
            Question::Vote(VoteRequest { pre_vote: true, .. }) => "PreVote",
            question => question.name(),
        };
        let (net, from, host) = (self.net.clone(), self.from, self.host());
        let is_join = !question.is_for_members();
        let serve = move |service: PeerService, question: Question| async move {
            let answer = service.ask(question.clone()).await?;
            if let (Question::Vote(request), Answer::Vote(answer)) = (&question, &answer) {
                net.trace.note(format_args!("?>{from} {}", describe::vote(request, answer)));
                if let Some(host) = host {
                    net.observer.vote(&service, host, request, answer).await;
                }
            }
            Ok(answer)
        };
        let (answer, to) = self.unary(name, question, is_join, serve).await?;
        if let Answer::TransferLeader(answer) = &answer {
            self.net.trace.note(format_args!("{}>{to} transfer of leadership {}", self.from, answer.refused));
        }
        Ok(answer)
    }
}
