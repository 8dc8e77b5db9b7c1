//! Executes client calls and enforces their deadlines. [`routes`](crate::transport::routes) selects the node for each attempt, and
//! [`retry`](crate::transport::retry) decides what to do when an attempt fails.
//!
//! The client keeps two connections to each node, one for single operations and one for streams. This prevents a large
//! listing from delaying a small read.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mokv_proto::api::GetServersResponse;
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::auth::auth_client::AuthClient;
use mokv_proto::cluster::StatusRequest;
use mokv_proto::cluster::cluster_client::ClusterClient;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient as EtcdKvClient;
use mokv_proto::inspect::inspect_client::InspectClient;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Request, Response, Status};

use crate::error::{Error, Failure, describe};
use crate::transport::address;
use crate::transport::cluster_channel::ClusterChannel;
use crate::transport::dialer::Dialer;
use crate::transport::login::Login;
use crate::transport::operation::{self, Answer, Operation, unary};
use crate::transport::pipeline::{self, Failed, Heard, Pipeline};
use crate::transport::retry::{Effect, Limit, Next, Retry, RetryPolicy};
use crate::transport::routes::{Destination, Ended, Listed, NodeRef, Probe, Routes};

/// Maximum request size in bytes. Slightly above the highest limit that a server can be configured with.
pub(crate) const REQUEST_BYTES_MAX: u32 = (8 << 20) + (64 << 10);
/// Maximum response size in bytes. This is twice the request limit, because a watch event can carry both the new and
/// the previous value of a key.
pub(crate) const ANSWER_BYTES_MAX: u32 = 2 * REQUEST_BYTES_MAX;
/// Timeout for the probes that the client sends to discover nodes and check their health.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// A node counts as distant if a probe or the first call takes at least this long, including the time to connect.
/// Streams use a second connection, which the client opens in advance if the node is distant.
const DISTANT: Duration = Duration::from_millis(200);
/// Timeout for opening a second connection to a distant node in advance. That connection carries the streams.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Short timeouts, used for watches and for the first attempt of most calls. They detect a frozen node within 1.8 s.
const BRISK: Patience = Patience { silence: Duration::from_millis(400), probe: PROBE_TIMEOUT };
/// Long timeouts, used for retries and for calls that cannot be repeated. They avoid mistaking a slow node for a frozen
/// one.
const PATIENT: Patience = Patience { silence: Duration::from_secs(2), probe: Duration::from_secs(2) };
/// Number of consecutive timeouts after which a connection is dropped. A single timeout may only mean that the caller's
/// deadline was too short.
const UNANSWERED_MAX: u32 = 3;
/// Maximum number of tries to queue an operation for one node. Another try is needed whenever the stream to the node
/// closes before the operation is sent.
const REOPENINGS_MAX: u32 = 3;

/// Timeouts for detecting a frozen node while a request is pending.
#[derive(Debug, Clone, Copy)]
struct Patience {
    /// If the node sends nothing for this long, the client probes it.
    silence: Duration,
    /// Timeout for that probe.
    probe: Duration,
}

/// A client's connections and routing state for the cluster's nodes. There is one instance per tokio runtime.
pub(crate) struct Nodes {
    dialer: Arc<Dialer>,
    login: Option<Arc<Login>>,
    /// Ensures that only one task at a time opens a session. The lock is per runtime, so that a task on a stalled
    /// runtime can't block other runtimes.
    pub(crate) opening_session: tokio::sync::Mutex<()>,
    /// Set once the initial probing of the configured endpoints has finished.
    has_met: OnceCell<()>,
    state: Mutex<State>,
}

struct State {
    routes: Routes,
    connections: BTreeMap<NodeRef, Arc<Connection>>,
    /// Whether to use a longer keepalive interval, because a server has complained about too many pings.
    pings_rarely: bool,
    rng: SmallRng,
}

impl State {
    /// Updates the routing table from the server list that `node` returned. Returns `true` if the list contains a
    /// leader.
    fn learn(&mut self, node: NodeRef, connection: &Connection, list: GetServersResponse) -> bool {
        connection.heard.now();
        let list = listed(list);
        self.routes.answered(node, &list, Instant::now());
        self.connections.retain(|node, _| self.routes.address(*node).is_some());
        list.iter().any(|listed| listed.is_leader)
    }
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes").field("routes", &self.lock().routes).finish_non_exhaustive()
    }
}

/// The gRPC channels to one node, along with its liveness state.
#[derive(Debug)]
struct Connection {
    address: String,
    operations: ClusterChannel,
    streams: ClusterChannel,
    pipeline: Pipeline,
    heard: Heard,
    /// When a probe last went unanswered. The mutex is held while probing, so that all pending calls share one probe.
    probing: tokio::sync::Mutex<Option<Instant>>,
    /// Number of requests that have timed out since the last successful response.
    unanswered: AtomicU32,
    /// Whether [`Connection::warm_up_streams`] has been called.
    is_warmed_up: AtomicBool,
}

impl Connection {
    /// Opens the node's second connection, which carries the streams, in the background. Otherwise a short lease could
    /// expire while its first renewal waits for the connection, which takes up to three round trips.
    fn warm_up_streams(&self) {
        if !self.is_warmed_up.swap(true, Ordering::Relaxed) {
            let mut streams = kv(&self.streams);
            // Ignore a failure, because the next stream connects again.
            tokio::spawn(async move { drop(timeout(WARM_UP_TIMEOUT, streams.get_servers(())).await) });
        }
    }
}

/// The reason why a call did not succeed.
#[derive(Debug)]
pub(crate) enum Unanswered {
    Failed(Error),
    /// The write had no effect and must be retried in a new session. See [`Next::OtherSession`].
    OtherSession,
}

/// A single attempt to send a request to one node.
pub(crate) struct Attempt {
    /// The node that this attempt is sent to.
    pub(crate) node: NodeRef,
    connection: Arc<Connection>,
    began: Instant,
    until: Instant,
}

impl Attempt {
    /// Returns a client for the key-value service that uses the node's streaming connection.
    pub(crate) fn kv(&self) -> KvClient<ClusterChannel> {
        kv(&self.connection.streams)
    }

    pub(crate) fn cluster(&self) -> ClusterClient<ClusterChannel> {
        ClusterClient::new(self.connection.streams.clone())
    }

    pub(crate) fn inspect(&self) -> InspectClient<ClusterChannel> {
        InspectClient::new(self.connection.streams.clone()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn etcd(&self) -> EtcdKvClient<ClusterChannel> {
        EtcdKvClient::new(self.connection.streams.clone())
    }

    pub(crate) fn auth(&self) -> AuthClient<ClusterChannel> {
        AuthClient::new(self.connection.streams.clone())
    }

    /// Wraps `message` in a request whose gRPC timeout is the time left for this attempt.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.time_left());
        request
    }

    fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Sends an operation to the node over the shared pipeline stream. Falls back to a unary RPC if the operation is
    /// too large.
    async fn operate(self, operation: impl Fn() -> Operation) -> Result<Answer, Failure> {
        let Connection { operations, pipeline, heard, .. } = &*self.connection;
        for _ in 0..REOPENINGS_MAX {
            let message = operation();
            let is_get = matches!(message, Operation::Get(_));
            return match pipeline.call(|| kv(operations), heard, message, self.until).await {
                Ok(Answer::Error(error)) => understood(is_get, Err(pipeline::status(error))),
                Ok(answer) => Ok(answer),
                Err(Failed::NotSent(None)) => continue,
                Err(Failed::NotSent(Some(status))) => Err(Failure::Unreachable(describe(&status))),
                Err(Failed::TooLarge) => {
                    // Box this large, rarely used future so that it doesn't inflate the future of every call.
                    let sent = Box::pin(unary(kv(operations), operation(), self.time_left()));
                    let answered = timeout_at(self.until, sent).await.map_err(|_| Failure::late())?;
                    heard.now();
                    understood(is_get, answered)
                }
                Err(Failed::NotOpened(status)) => Err(Failure::from_status(&status)),
                Err(Failed::Lost(status)) => Err(match Failure::from_status(&status) {
                    // Report a broken stream as a lost connection, with two exceptions:
                    // - `NotReady` proves that the operation had no effect. A node that is shutting down responds to
                    //   all accepted operations before it sends this error.
                    // - `TooManyPings` is kept so that the client slows down its keepalive pings.
                    told @ (Failure::NotReady(_) | Failure::TooManyPings(_)) => told,
                    _ => Failure::ConnectionLost(describe(&status)),
                }),
                // The request timed out in the send queue, but the node is still responding. Treat the node as
                // overloaded rather than unreachable.
                Err(Failed::LateUnsent) if heard.is_within(self.began, self.until) => {
                    Err(Failure::Unavailable("the request timed out before it could be sent".into()))
                }
                Err(Failed::LateUnsent) => Err(Failure::Unreachable("timed out while connecting".into())),
                Err(Failed::Late) => Err(Failure::late()),
            };
        }
        Err(Failure::Unavailable("the stream repeatedly closed before the request was sent".into()))
    }
}

/// Waits for a response until the deadline, and converts a timeout or gRPC error into a `Failure`.
async fn in_time<T>(until: Instant, sent: impl Future<Output = Result<T, Status>>) -> Result<T, Failure> {
    let answered = timeout_at(until, sent).await.map_err(|_| Failure::late())?;
    answered.map_err(|status| Failure::from_status(&status))
}

/// Converts a gRPC error into a `Failure`. For a `Get`, a "not found" error becomes a successful, empty response.
fn understood(is_get: bool, answered: Result<Answer, Status>) -> Result<Answer, Failure> {
    let absence = |status: Status| match is_get.then(|| operation::absence(&status)).flatten() {
        Some(absence) => Ok(absence),
        None => Err(Failure::from_status(&status)),
    };
    answered.or_else(absence)
}

fn kv(channel: &ClusterChannel) -> KvClient<ClusterChannel> {
    KvClient::new(channel.clone())
        .max_decoding_message_size(ANSWER_BYTES_MAX as usize)
        .max_encoding_message_size(REQUEST_BYTES_MAX as usize)
}

/// Guard for an in-flight request. When dropped, it reports the request's outcome to the routing table.
struct InFlight<'a> {
    nodes: &'a Arc<Nodes>,
    node: NodeRef,
    ended: Ended,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        let probes = {
            let mut state = self.nodes.lock();
            state.routes.ended(self.node, self.ended, now);
            state.routes.probes(now)
        };
        self.nodes.spawn_probes(probes);
    }
}

impl Nodes {
    pub(crate) fn new(dialer: Arc<Dialer>) -> Self {
        let routes = Routes::new(dialer.target.addresses.clone(), dialer.target.is_single);
        let rng = dialer.new_rng();
        let state = Mutex::new(State { routes, connections: BTreeMap::new(), pings_rarely: false, rng });
        let login = dialer.account.clone().map(|account| Arc::new(Login::new(account)));
        Self { dialer, login, opening_session: tokio::sync::Mutex::default(), has_met: OnceCell::new(), state }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Routes::had_node_at`].
    pub(crate) fn had_node_at(&self, endpoint: &str, advertised: &str) -> bool {
        self.lock().routes.had_node_at(endpoint, advertised)
    }

    /// Returns a random number between 0 and 1.
    pub(crate) fn draw(&self) -> f64 {
        self.lock().rng.random()
    }

    /// Executes an operation, retrying as needed. The `numbered` callback builds a fresh copy of the operation for each
    /// send.
    pub(crate) async fn operate(
        self: &Arc<Self>,
        want: Destination,
        effect: Effect,
        patience: RetryPolicy,
        limit: Limit,
        numbered: impl Fn() -> Operation,
    ) -> Result<Answer, Unanswered> {
        self.call(want, effect, patience, limit, |attempt| attempt.operate(&numbered)).await
    }

    /// Opens a stream, trying nodes in turn until one succeeds or `limit` expires.
    ///
    /// The open stream has no deadline. The caller must detect a stalled stream and report it with [`Source::avoid`].
    pub(crate) async fn open<T, F>(
        self: &Arc<Self>,
        patience: RetryPolicy,
        limit: Limit,
        send: impl Fn(Attempt) -> F,
    ) -> Result<Opened<T>, Error>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let send = |attempt: Attempt| {
            let source = Source { nodes: self.clone(), node: attempt.node, connection: attempt.connection.clone() };
            let sent = in_time(attempt.until, send(attempt));
            async move { Ok(Opened { source, stream: sent.await? }) }
        };
        self.call(Destination::Read, Effect::Harmless, patience, limit, send).await.map_err(Unanswered::into_error)
    }

    /// Sends a request to each configured endpoint in turn until one responds.
    pub(crate) async fn ask<T, F>(
        self: &Arc<Self>,
        effect: Effect,
        limit: Limit,
        send: impl Fn(Attempt) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let send = |attempt: Attempt| {
            let sent = in_time(attempt.until, send(attempt));
            async move { Ok(sent.await?.into_inner()) }
        };
        self.call(Destination::Given, effect, RetryPolicy::OnceEach, limit, send).await.map_err(Unanswered::into_error)
    }

    /// Runs the retry loop for a call. `send` is invoked once per attempt and must honor the attempt's deadline.
    async fn call<T, F>(
        self: &Arc<Self>,
        want: Destination,
        effect: Effect,
        patience: RetryPolicy,
        limit: Limit,
        send: impl Fn(Attempt) -> F,
    ) -> Result<T, Unanswered>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut retry = Retry::new(effect, patience, limit);
        if !self.has_met.initialized() && self.lock().routes.has_choice() {
            drop(timeout_at(limit.deadline, self.has_met.get_or_init(|| self.meet())).await);
        }
        loop {
            let Some((connection, mut in_flight, is_alone)) = self.pick(want, retry.tried()) else {
                match retry.round_ended(Instant::now(), self.draw()) {
                    Next::After(pause) => sleep(pause).await,
                    Next::GiveUp(error) => return Err(Unanswered::Failed(error)),
                    Next::Again | Next::OtherSession => {}
                }
                continue;
            };
            let (node, is_first) = (in_flight.node, !connection.heard.is_ever());
            // Start the attempt's timeouts after the lookup, because they are meant to detect a silent node.
            let found = if is_first {
                Box::pin(self.dialer.look_up(&connection.address, limit.deadline)).await
            } else {
                Ok(())
            };
            let began = Instant::now();
            let until = retry.until(began, is_alone);
            let is_trusted = effect != Effect::Write || !is_first;
            // If there is no other node to fall back to, let the health check use all of the remaining time.
            let heard_until = if is_alone { until } else { until.min(began + PROBE_TIMEOUT) };
            let heard =
                if is_trusted || found.is_err() { found } else { self.hear(node, &connection, heard_until).await };
            let sent = match heard {
                Ok(()) => tokio::select! {
                    biased;
                    sent = send(Attempt { node, connection: connection.clone(), began, until }) => sent,
                    silent = fallen_silent(&connection, if is_alone || !retry.is_brisk() { PATIENT } else { BRISK }) => {
                        self.forget(node, &connection);
                        Err(silent)
                    }
                },
                Err(silent) => Err(silent),
            };
            let failure = match sent {
                Ok(answer) => {
                    in_flight.ended = Ended::Answered;
                    connection.unanswered.store(0, Ordering::Relaxed);
                    if is_first && began.elapsed() >= DISTANT {
                        connection.warm_up_streams();
                    }
                    return Ok(answer);
                }
                Err(failure) => failure,
            };
            in_flight.ended = verdict(&failure, connection.heard.is_within(began, until));
            let is_unanswered = in_flight.ended == Ended::Failed && matches!(failure, Failure::TimedOut(_));
            if is_unanswered && connection.unanswered.fetch_add(1, Ordering::Relaxed) + 1 >= UNANSWERED_MAX {
                self.forget(node, &connection);
            }
            drop(in_flight);
            self.heed(node, &failure);
            tracing::debug!(address = connection.address, ?failure, "request attempt failed");
            retry.note_duration(&failure, began.elapsed(), until.saturating_duration_since(began));
            match retry.failed(node, &connection.address, failure, Instant::now()) {
                Next::Again | Next::After(_) => {}
                Next::GiveUp(error) => return Err(Unanswered::Failed(error)),
                Next::OtherSession => return Err(Unanswered::OtherSession),
            }
        }
    }

    /// Requests the server list from all configured endpoints concurrently, and waits until one of them reports a
    /// leader. This lets the first call go to the right node without waiting for unresponsive endpoints.
    async fn meet(self: &Arc<Self>) {
        let probes = self.lock().routes.first_probes(Instant::now());
        let (answered, mut answers) = mpsc::unbounded_channel();
        for probe in probes {
            let (nodes, answered) = (self.clone(), answered.clone());
            tokio::spawn(async move { answered.send(nodes.run(probe).await).unwrap_or_default() });
        }
        drop(answered);
        while answers.recv().await == Some(false) {}
        self.lock().routes.leave_silent(Instant::now());
    }

    /// Selects the node for the next attempt. The returned flag is `true` if it is the only usable node.
    fn pick(self: &Arc<Self>, want: Destination, tried: &[NodeRef]) -> Option<(Arc<Connection>, InFlight<'_>, bool)> {
        let mut state = self.lock();
        let draw = state.rng.random();
        let node = state.routes.pick(want, tried, draw)?;
        let is_alone = state.routes.is_alone();
        let connection = self.connection(&mut state, node);
        drop(state);
        let in_flight = InFlight { nodes: self, node, ended: Ended::Abandoned };
        Some((connection?, in_flight, is_alone))
    }

    /// Returns the connection to `node`, creating it if necessary. Returns `None` if the node has left the cluster.
    fn connection(&self, state: &mut State, node: NodeRef) -> Option<Arc<Connection>> {
        if let Some(connection) = state.connections.get(&node) {
            return Some(connection.clone());
        }
        let address = state.routes.address(node)?.to_owned();
        // Parsing can't fail here, because addresses are validated before they enter the routing table.
        let endpoint = address::endpoint(&address).ok()?;
        let endpoint = if state.pings_rarely { address::with_rare_pings(endpoint) } else { endpoint };
        let dialer = &self.dialer;
        let channel = || ClusterChannel::new(dialer.connect(&endpoint), dialer.home.clone(), self.login.clone());
        let connection = Arc::new(Connection {
            address,
            operations: channel(),
            streams: channel(),
            pipeline: Pipeline::default(),
            heard: Heard::never(),
            probing: tokio::sync::Mutex::default(),
            unanswered: AtomicU32::new(0),
            is_warmed_up: AtomicBool::new(false),
        });
        state.connections.insert(node, connection.clone());
        Some(connection)
    }

    /// Drops a connection that appears to be dead, so that the next call reconnects. Keepalive pings are too infrequent
    /// to detect a dead peer quickly.
    fn forget(&self, node: NodeRef, connection: &Arc<Connection>) {
        let mut state = self.lock();
        if state.connections.get(&node).is_some_and(|current| Arc::ptr_eq(current, connection)) {
            state.connections.remove(&node);
        }
    }

    /// Handles a "too many pings" error by dropping the connection and using a longer keepalive interval from now on.
    fn heed(&self, node: NodeRef, failure: &Failure) {
        if matches!(failure, Failure::TooManyPings(_)) {
            let mut state = self.lock();
            state.pings_rarely = true;
            state.connections.remove(&node);
        }
    }

    /// Spawns a background task for each probe.
    fn spawn_probes(self: &Arc<Self>, probes: Vec<Probe>) {
        for probe in probes {
            let nodes = self.clone();
            tokio::spawn(async move { nodes.run(probe).await });
        }
    }

    /// Checks that a node is responsive before the client sends it a non-retryable write.
    ///
    /// A hung node may still accept connections. If the write went to such a node, the client couldn't tell whether it
    /// was applied.
    async fn hear(&self, node: NodeRef, connection: &Connection, until: Instant) -> Result<(), Failure> {
        let asked = async { kv(&connection.operations).get_servers(()).await };
        match timeout_at(until, asked).await {
            Ok(Ok(list)) => drop(self.lock().learn(node, connection, list.into_inner())),
            Ok(Err(status)) => match Failure::from_status(&status) {
                Failure::Unreachable(why)
                | Failure::ConnectionLost(why)
                | Failure::TooManyPings(why)
                | Failure::TimedOut(why) => return Err(Failure::Unreachable(why)),
                _ => connection.heard.now(),
            },
            Err(_) => {
                return Err(Failure::Unreachable("the node accepts connections but does not answer requests".into()));
            }
        }
        Ok(())
    }

    /// Requests a node's ID or server list and records the result in the routing table. Returns `true` if the response
    /// contains the ID or names a leader.
    async fn run(&self, probe: Probe) -> bool {
        let (Probe::Ask(node) | Probe::Identify(node)) = probe;
        let connection = {
            let mut state = self.lock();
            self.connection(&mut state, node)
        };
        let Some(connection) = connection else { return false };
        match probe {
            Probe::Ask(_) => {
                let asked = async { kv(&connection.operations).get_servers(()).await };
                let began = Instant::now();
                let answered = timeout(PROBE_TIMEOUT, asked).await;
                let mut state = self.lock();
                match answered {
                    Ok(Ok(list)) => {
                        if began.elapsed() >= DISTANT {
                            connection.warm_up_streams();
                        }
                        state.routes.measured(node, began.elapsed());
                        return state.learn(node, &connection, list.into_inner());
                    }
                    Ok(Err(status)) => {
                        tracing::debug!(address = connection.address, %status, "failed to fetch the server list from a node");
                        state.routes.failed(node, Instant::now());
                    }
                    Err(_) => state.routes.failed(node, Instant::now()),
                }
            }
            Probe::Identify(_) => {
                let mut cluster = ClusterClient::new(connection.operations.clone());
                let answered = timeout(PROBE_TIMEOUT, cluster.status(StatusRequest {})).await;
                let mut state = self.lock();
                match answered {
                    Ok(Ok(status)) => {
                        state.routes.identified(node, status.into_inner().node_id);
                        return true;
                    }
                    Ok(Err(status)) if status.code() == Code::Unimplemented => state.routes.stayed_unknown(node),
                    _ => state.routes.failed(node, Instant::now()),
                }
            }
        }
        false
    }
}

/// Monitors a connection and completes when the node stops responding, even to probes.
async fn fallen_silent(connection: &Connection, patience: Patience) -> Failure {
    let silent = || Failure::ConnectionLost("the node accepted the connection but does not answer requests".into());
    loop {
        let since = Instant::now();
        sleep(patience.silence).await;
        if connection.heard.is_since(since) {
            continue;
        }
        let mut unanswered = connection.probing.lock().await;
        if connection.heard.is_since(since) {
            continue;
        }
        if unanswered.is_some_and(|at| at > since) && since.elapsed() >= patience.probe {
            return silent();
        }
        let asked = async { kv(&connection.operations).get_servers(()).await };
        match timeout(patience.probe, asked).await {
            Ok(Ok(_)) => connection.heard.now(),
            Ok(Err(status)) => match Failure::from_status(&status) {
                // Ignore transport errors here, because the pending request will report them itself.
                Failure::Unreachable(_)
                | Failure::ConnectionLost(_)
                | Failure::TooManyPings(_)
                | Failure::TimedOut(_) => {}
                _ => connection.heard.now(),
            },
            Err(_) if connection.heard.is_since(since) => {}
            Err(_) => {
                *unanswered = Some(Instant::now());
                return silent();
            }
        }
    }
}

/// Classifies a failed attempt by what it implies about the node's health.
fn verdict(failure: &Failure, is_heard: bool) -> Ended {
    match failure {
        // Treat a node from another cluster as temporarily failed. It may rejoin later, for example after a mistaken
        // restore is undone.
        Failure::OtherCluster(_) | Failure::Unreachable(_) | Failure::ConnectionLost(_) | Failure::TooManyPings(_) => {
            Ended::Failed
        }
        Failure::TimedOut(_) if is_heard => Ended::Abandoned,
        Failure::TimedOut(_) => Ended::Failed,
        Failure::NotReady(_) => Ended::Unfit,
        Failure::Unavailable(_)
        | Failure::Unknown(_)
        | Failure::Fault { .. }
        | Failure::NoSession(_)
        | Failure::SessionFull(_)
        | Failure::Final(_) => Ended::Answered,
    }
}

/// Converts a server list into routing entries, skipping servers with an invalid address.
fn listed(list: GetServersResponse) -> Vec<Listed> {
    let is_address = |server: &mokv_proto::api::Server| address::endpoint(&server.rpc_addr).is_ok();
    let line = |server: mokv_proto::api::Server| Listed {
        address: server.rpc_addr,
        node_id: server.node_id,
        is_leader: server.is_leader,
    };
    list.servers.into_iter().filter(is_address).map(line).collect()
}

/// An open stream, together with the node that serves it.
#[derive(Debug)]
pub(crate) struct Opened<T> {
    pub(crate) source: Source,
    pub(crate) stream: T,
}

/// Identifies the node that serves a stream, and the runtime in which the stream was opened.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    nodes: Arc<Nodes>,
    node: NodeRef,
    connection: Arc<Connection>,
}

impl PartialEq for Source {
    fn eq(&self, other: &Self) -> bool {
        self.node == other.node && self.is_among(&other.nodes)
    }
}

impl Source {
    /// Returns `true` if the stream was opened in the runtime that owns `nodes`.
    pub(crate) fn is_among(&self, nodes: &Arc<Nodes>) -> bool {
        Arc::ptr_eq(&self.nodes, nodes)
    }

    /// Waits until the node stops responding, even to probes. Keeps waiting while there is no other node to switch to.
    pub(crate) async fn frozen(&self) {
        loop {
            fallen_silent(&self.connection, BRISK).await;
            if !self.nodes.lock().routes.is_alone() {
                return;
            }
        }
    }

    /// Marks the node as failed and drops its connection. Requests go to other nodes until it responds again.
    pub(crate) fn avoid(&self) {
        let now = Instant::now();
        let probes = {
            let mut state = self.nodes.lock();
            state.connections.remove(&self.node);
            state.routes.saw(self.node, Ended::Failed, now);
            state.routes.probes(now)
        };
        self.nodes.spawn_probes(probes);
    }

    /// Checks whether a stream was closed because of too many keepalive pings, and if so, makes the client ping less
    /// often. To mark the node as failed, use [`Source::avoid`].
    pub(crate) fn broke(&self, status: &Status) {
        self.nodes.heed(self.node, &Failure::from_status(status));
    }
}

impl Unanswered {
    /// Converts the failure into a public `Error`. Intended for calls that don't use a session.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Failed(error) => error,
            Self::OtherSession => Error::Unavailable("unexpected session error for a request without a session".into()),
        }
    }
}
