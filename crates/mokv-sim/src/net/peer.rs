//! Carries the RPCs between nodes over the simulated links.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::{fmt, io};

use futures_util::{Stream, StreamExt, stream};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::runtime::Tasks;
use mokv_net::Resolver;
use mokv_node::peer_service::PeerService;
use mokv_proto::internal::forward_item::Call;
use mokv_proto::internal::{
    AppendRequest, AppendResponse, ConfirmRequest, ConfirmResponse, ForwardRequest, ForwardResponse, SnapshotChunk,
    SnapshotResponse, VoteRequest,
};
use mokv_raft::peer::{
    Answer, AnswerStream, Caller, ConnectionClass, MessageStream, Peer, PeerNetwork, Question, RpcTarget,
};
use mokv_raft::types::NodeId;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::{CONNECT_TIMEOUT, Connection, DUPLICATE_LAG_MAX, Net, Way, broken, gossip};
use crate::describe;
use crate::task::harness;

/// One node's `PeerNetwork` implementation, backed by the simulated network.
pub(super) struct NodeNetwork {
    pub(super) net: Net,
    pub(super) host: usize,
    pub(super) tasks: Tasks,
    pub(super) resolver: Resolver,
    pub(super) routes: Routes,
}

/// The host to which each route's connection was last opened. As in production, an open connection needs no lookup.
type Routes = Arc<Mutex<BTreeMap<Route, usize>>>;

/// An address, how often its name has moved, whether the callee's ID is known, and the class of the connection.
type Route = (String, u64, bool, ConnectionClass);

impl PeerNetwork for NodeNetwork {
    fn peer(&self, caller: &Caller, target: &RpcTarget, class: ConnectionClass) -> Arc<dyn Peer> {
        Arc::new(SimPeer {
            net: self.net.clone(),
            from: self.host,
            tasks: self.tasks.clone(),
            resolver: self.resolver.clone(),
            routes: self.routes.clone(),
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
    resolver: Resolver,
    routes: Routes,
    caller: Caller,
    target: RpcTarget,
    class: ConnectionClass,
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
        if addr.is_empty() {
            return Err(Status::unavailable("the member has no address yet"));
        }
        let to = self.host().await.map_err(|error| refused(&error.to_string()))?;
        let key = (self.from, to, self.class);
        if let Some(connection) = net.state().connections.get(&key).filter(|now| !now.broken.load(Ordering::Relaxed)) {
            return Ok(Way { net: net.clone(), connection: connection.clone(), from: self.from, to });
        }
        let begin = Instant::now();
        let connection = Connection { ends: Some((self.from, to)), ..Connection::default() };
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
        let is_refused = {
            let state = net.state();
            state.hosts[to].service.is_none() || state.refusing.contains(&(self.from, to))
        };
        if is_refused {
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

    fn address(&self) -> &str {
        self.target.rpc_addr.trim_start_matches("http://")
    }

    fn route(&self) -> Route {
        (self.target.rpc_addr.clone(), self.resolver.moves(self.address()), self.target.node_id.is_some(), self.class)
    }

    /// Returns the host at the other end of the target's open connection, or else resolves the target's address.
    async fn host(&self) -> io::Result<usize> {
        let known = self.routes.locked().get(&self.route()).copied();
        let connection = known.and_then(|to| self.net.state().connections.get(&(self.from, to, self.class)).cloned());
        if let Some((to, _)) = known.zip(connection).filter(|(_, open)| !open.broken.load(Ordering::Relaxed)) {
            return Ok(to);
        }
        let address = self.address();
        let found = match self.target.node_id {
            Some(_) => self.resolver.resolve_or_recall(address).await?,
            None => self.resolver.resolve(address).await?,
        };
        let to = (0..self.net.state().hosts.len()).find(|host| gossip::gossip_addr(*host).ip() == found[0].ip());
        let to = to.ok_or(io::ErrorKind::HostUnreachable)?;
        // A call that checks no ID is never refused, so nothing would end a route to the wrong host.
        if self.target.node_id.is_some() {
            self.routes.locked().insert(self.route(), to);
        }
        Ok(to)
    }

    fn to(&self) -> Result<NodeId, Status> {
        self.target.node_id.ok_or_else(|| Status::internal("the RPC target has no node ID"))
    }

    /// Returns the remote node's service if the node accepts the caller. Join requests skip the identity check.
    fn service(&self, way: &Way, is_join: bool) -> Result<PeerService, Status> {
        let service = self.net.state().hosts[way.to].service.clone().ok_or_else(broken)?;
        if !is_join {
            service.node().admit(&self.caller.envelope(self.to()?)).inspect_err(|_| {
                self.routes.locked().remove(&self.route());
            })?;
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
        let leader_term = Arc::new(AtomicU64::new(0));
        let on_request = {
            let (observer, leader_term) = (observer.clone(), leader_term.clone());
            move |way: &Way, request: &AppendRequest| {
                net.trace.note(format_args!("{}>{} {}", way.from, way.to, describe::append(request)));
                observer.append(way.from, request);
                leader_term.store(request.vote.map_or(0, |vote| vote.term), Ordering::Relaxed);
                if net.draw(|weather| weather.duplicate) {
                    let again = request.clone();
                    duplicate(&net, way.to, caller.clone(), node_id, "append", |service| async move {
                        let once = stream::once(async { again }).boxed();
                        if let Ok(mut answers) = service.append(once).await {
                            while answers.next().await.is_some() {}
                        }
                    });
                }
                // Do not queue a heartbeat behind large messages. On a real link, their packets would be interleaved.
                if request.entries.is_empty() { 0 } else { request.encoded_len() }
            }
        };
        let trace = self.net.trace.clone();
        let on_answer = move |way: &Way, answer: &AppendResponse| {
            trace.note(format_args!("{}>{} {}", way.from, way.to, describe::append_answer(answer)));
            // Report the response to the observer as soon as the follower sends it, even if it never reaches the
            // leader.
            if let Some(node_id) = node_id {
                observer.append_answer(node_id, way.from, leader_term.load(Ordering::Relaxed), answer);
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
                request.encoded_len()
            }
        };
        let on_answer = move |way: &Way, answer: &ForwardResponse| {
            trace.note(format_args!("{}>{} forwarded {}", way.from, way.to, answer.results.len()));
            if !answer.placements.is_empty() {
                trace.count("forward placed");
            }
        };
        self.streaming("Forward", requests, on_request, on_answer, |service, requests| async move {
            service.forward(requests).await
        })
        .await
    }

    async fn confirm(&self, requests: MessageStream<ConfirmRequest>) -> Result<AnswerStream<ConfirmResponse>, Status> {
        if !self.net.state().carries_rounds {
            return Err(Status::unimplemented("this run has no confirmation rounds"));
        }
        let trace = self.net.trace.clone();
        let on_answer = move |way: &Way, answer: &ConfirmResponse| {
            let ConfirmResponse { number, confirmed, promised, leader, .. } = answer;
            let mark = leader.as_ref().and_then(|leader| leader.mark).map(|mark| (mark.term, mark.index));
            let (from, to) = (way.from, way.to);
            trace
                .note(format_args!("{from}>{to} round {number}: confirmed {confirmed}, promised {promised}, {mark:?}"));
        };
        let serve = |service: PeerService, requests| async move { service.confirm(requests).await };
        self.streaming("Confirm", requests, |_, _| 0, on_answer, serve).await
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
        let (net, from, host) = (self.net.clone(), self.from, self.connect().await?.to);
        let is_join = !question.is_for_members();
        if let Question::Ping(ping) = &question
            && !ping.padding.is_empty()
        {
            let way = self.connect().await?;
            way.hold_up_if_lost(ping.padding.len());
            way.back().hold_up_if_lost(if ping.echo { ping.padding.len() } else { 0 });
        }
        let serve = move |service: PeerService, question: Question| async move {
            let answer = service.ask(question.clone()).await?;
            if let (Question::Vote(request), Answer::Vote(answer)) = (&question, &answer) {
                net.trace.note(format_args!("?>{from} {}", describe::vote(request, answer)));
                net.observer.vote(&service, host, request, answer).await;
            }
            Ok(answer)
        };
        let (mut answer, to) = self.unary(name, question, is_join, serve).await?;
        if let (Answer::Identify(node), Some(level)) = (&mut answer, self.net.state().reported_levels.get(&to)) {
            node.feature_level = *level;
        }
        if let Answer::TransferLeader(answer) = &answer {
            self.net.trace.note(format_args!("{}>{to} transfer of leadership {}", self.from, answer.refused));
        }
        Ok(answer)
    }
}
