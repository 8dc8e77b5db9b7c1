//! The gRPC client and server for [`Peer`] calls between nodes.
//!
//! Each request carries an [`Envelope`] in its metadata, which identifies the sender and the recipient. The receiver
//! checks it before decoding the message. Each response carries the responder's incarnation, a counter that increases
//! every time that node starts.
//!
//! A stream is checked only when it opens, because restarting either node closes the connection. If the peer's
//! incarnation later turns out to be outdated, the next call to that peer fails. Heartbeats ensure that such a call
//! happens soon.
//!
//! Entries, confirmation rounds and forwarded requests travel as frames (`frames.rs`), unless the other node or a
//! proxy before it refuses those. They then use gRPC like all other calls.

pub(crate) mod frames;
mod network;
pub(crate) mod port;

use std::convert::Infallible;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use mokv_base::problems::{self, Problem};
use mokv_node::Node;
use mokv_node::peer_service::PeerService;
use mokv_proto::internal::join_client::JoinClient;
use mokv_proto::internal::join_server::{Join, JoinServer};
use mokv_proto::internal::peer_client::PeerClient;
use mokv_proto::internal::peer_server::{Peer as PeerRpc, PeerServer};
use mokv_proto::internal::{
    self, AppendRequest, AppendResponse, ConfirmRequest, ConfirmResponse, ForwardRequest, ForwardResponse,
    SnapshotChunk, SnapshotResponse,
};
use mokv_raft::identity::incarnation::{IncarnationHistory, Start};
use mokv_raft::peer::{
    Answer, AnswerStream, Caller, ConnectionClass, Envelope, MessageStream, Peer, PeerNetwork, Question, RpcTarget,
    questions,
};
use mokv_raft::types::NodeId;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::header::HOST;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

use self::frames::Socket;
pub use self::network::GrpcNetwork;
use self::network::{CONNECT_TIMEOUT, Route};
use crate::port::open_connections::ConnectionInfo;

const APPEND: &str = "/mokv.internal.v1.Peer/Append";
const FORWARD: &str = "/mokv.internal.v1.Peer/Forward";
const CONFIRM: &str = "/mokv.internal.v1.Peer/Confirm";

/// The calls that graceful shutdown does not wait for. The leader keeps them open until Raft stops, which it does last.
const OPEN_TO_THE_END: [&str; 3] = [APPEND, CONFIRM, "/mokv.internal.v1.Peer/Snapshot"];

const CLUSTER: &str = "mokv-cluster";
const FROM: &str = "mokv-from";
const TO: &str = "mokv-to";
/// Metadata key for the sender's restart history ([`IncarnationHistory`]). The value is the number of times the node
/// has started (decimal), followed by a random ID for each recent start (hexadecimal).
const START: &str = "mokv-start";
/// Metadata key that tells the receiving node which of its restarts ([`Start`]) the sender saw last. The value has the
/// same format as `mokv-start`.
const KNOWN: &str = "mokv-known";

/// If a call gets a connection error within this time, the error may be left over from an earlier call's attempt to
/// connect.
const STALE_ERROR_WITHIN: Duration = Duration::from_millis(100);

/// Maximum size of a message between nodes. This is only a sanity check, because senders already limit their message
/// sizes.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

impl PeerNetwork for GrpcNetwork {
    fn peer(&self, caller: &Caller, target: &RpcTarget, class: ConnectionClass) -> Arc<dyn Peer> {
        let (start, route) = (incarnations_text(caller.starts.own()), Route::to(target, class));
        Arc::new(GrpcPeer { caller: caller.clone(), start, to: target.node_id, route, network: self.clone() })
    }

    fn reconnect(&self, target: &RpcTarget, class: ConnectionClass) {
        self.close(&Route::to(target, class));
    }
}

/// A gRPC client for one remote node, using a single connection.
struct GrpcPeer {
    caller: Caller,
    /// This node's restart history, which is sent in the request metadata. It is encoded once and reused.
    start: String,
    to: Option<u64>,
    route: Route,
    network: GrpcNetwork,
}

impl GrpcPeer {
    fn peer(&self) -> Result<PeerClient<Channel>, Status> {
        let client = PeerClient::new(self.network.channel(&self.route)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    fn join(&self) -> Result<JoinClient<Channel>, Status> {
        Ok(JoinClient::new(self.network.channel(&self.route)?))
    }

    fn to(&self) -> Result<NodeId, Status> {
        self.to.ok_or_else(|| Status::internal("cannot call a peer whose node ID is unknown"))
    }

    fn request<T>(&self, message: T) -> Result<Request<T>, Status> {
        let to = self.to()?;
        let envelope = self.caller.envelope(to);
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        let cluster_id = MetadataValue::try_from(envelope.cluster_id)
            .map_err(|_| Status::internal("the cluster ID is not a valid header value"))?;
        metadata.insert(CLUSTER, cluster_id);
        metadata.insert(FROM, envelope.from.into());
        metadata.insert(TO, envelope.to.into());
        let text = |text: &str| {
            MetadataValue::try_from(text)
                .map_err(|_| Status::internal("the node incarnation is not a valid header value"))
        };
        metadata.insert(START, text(&self.start)?);
        if let Some(known) = envelope.known {
            metadata.insert(KNOWN, text(&start_text(known.incarnation, &[known.number]))?);
        }
        Ok(request)
    }

    /// Extracts the message from a peer's response. Fails if the peer's restart history is outdated, for example
    /// because it was started from an old copy of its data directory.
    fn answer<T>(&self, answered: Result<Response<T>, Status>) -> Result<T, Status> {
        let response = answered.inspect_err(|status| {
            self.network.failed(&self.route, status);
            self.caller.note_refusal(status);
        })?;
        let start = answering_start(response.metadata())
            .ok_or_else(|| Status::internal("the peer's response has no valid mokv-start header"))?;
        self.caller.admit_answer(self.to()?, &start)?;
        Ok(response.into_inner())
    }

    /// Opens a connection for the frames of the streaming call at `path`. Returns `None` if the call must use gRPC, which
    /// then also reports why the peer refuses this node.
    async fn frames(&self, path: &'static str) -> Result<Option<Socket>, Status> {
        // The stream of heartbeats is not polled between them, so it would send no keep-alives.
        if self.route.class == ConnectionClass::Heartbeat {
            return Ok(None);
        }
        let io = self.network.connect(&self.route).await;
        let io = io.inspect_err(|status| self.network.failed(&self.route, status))?;
        let request = http::Request::post(path).header(HOST, self.route.scheme_and_address().1).body(String::new());
        let mut request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        request.headers_mut().extend(self.request(())?.into_parts().0.into_headers());
        let Ok(Some((socket, headers))) = timeout(CONNECT_TIMEOUT, frames::upgrade(io, request)).await else {
            return Ok(None);
        };
        self.answer(Ok(Response::from_parts(MetadataMap::from_headers(headers), Some(socket), Extensions::new())))
    }
}

/// Wraps a request stream in a named type. Passing a boxed stream directly to the generated client does not compile.
struct Outgoing<T>(MessageStream<T>);

impl<T> Stream for Outgoing<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(context)
    }
}

#[tonic::async_trait]
impl Peer for GrpcPeer {
    async fn append(&self, requests: MessageStream<AppendRequest>) -> Result<AnswerStream<AppendResponse>, Status> {
        match self.frames(APPEND).await? {
            Some(socket) => Ok(socket.call(requests)),
            None => Ok(self.answer(self.peer()?.append(self.request(Outgoing(requests))?).await)?.boxed()),
        }
    }

    async fn snapshot(&self, chunks: MessageStream<SnapshotChunk>) -> Result<SnapshotResponse, Status> {
        self.answer(self.peer()?.snapshot(self.request(Outgoing(chunks))?).await)
    }

    async fn forward(&self, requests: MessageStream<ForwardRequest>) -> Result<AnswerStream<ForwardResponse>, Status> {
        match self.frames(FORWARD).await? {
            Some(socket) => Ok(socket.call(requests)),
            None => Ok(self.answer(self.peer()?.forward(self.request(Outgoing(requests))?).await)?.boxed()),
        }
    }

    async fn confirm(&self, requests: MessageStream<ConfirmRequest>) -> Result<AnswerStream<ConfirmResponse>, Status> {
        match self.frames(CONFIRM).await? {
            Some(socket) => Ok(socket.call(requests)),
            None => Ok(self.answer(self.peer()?.confirm(self.request(Outgoing(requests))?).await)?.boxed()),
        }
    }

    async fn ask(&self, question: Question) -> Result<Answer, Status> {
        // Retry once after an immediate connection error, which may be left over from an earlier call. If a call is
        // cancelled while connecting, tonic gives the result of that attempt to the next call, even much later. Without
        // the retry, users would see a healthy node as unreachable. The requests listed here are safe to repeat.
        if matches!(
            question,
            Question::Identify(_)
                | Question::Report(_)
                | Question::Backup(_)
                | Question::Redis(_)
                | Question::Logins(_)
        ) {
            let began = Instant::now();
            match self.call(question.clone()).await {
                Err(status) if status.source().is_some() && began.elapsed() < STALE_ERROR_WITHIN => {}
                answer => return answer,
            }
        }
        self.call(question).await
    }
}

/// Generates the gRPC client and server methods for the calls between nodes.
macro_rules! over_grpc {
    (
        members { $($(#[$doc:meta])* $ask:ident: $Kind:ident($Request:ident) -> $Response:ident,)* }
        anybody { $($(#[$open_doc:meta])* $open_ask:ident: $OpenKind:ident($OpenRequest:ident) -> $OpenResponse:ident,)* }
    ) => {
        impl GrpcPeer {
            async fn call(&self, question: Question) -> Result<Answer, Status> {
                match question {
                    $(Question::$Kind(message) => {
                        self.answer(self.peer()?.$ask(self.request(message)?).await).map(Answer::$Kind)
                    })*
                    $(Question::$OpenKind(message) => {
                        let answered = self.join()?.$open_ask(message).await;
                        let answered = answered.inspect_err(|status| self.network.failed(&self.route, status));
                        Ok(Answer::$OpenKind(answered?.into_inner()))
                    })*
                }
            }
        }

        #[tonic::async_trait]
        impl PeerRpc for Answering {
            type AppendStream = AnswerStream<AppendResponse>;
            type ForwardStream = AnswerStream<ForwardResponse>;
            type ConfirmStream = AnswerStream<ConfirmResponse>;

            async fn append(
                &self,
                request: Request<Streaming<AppendRequest>>,
            ) -> Result<Response<Self::AppendStream>, Status> {
                self.0.append(messages(request.into_inner())).await.map(Response::new)
            }

            async fn snapshot(
                &self,
                request: Request<Streaming<SnapshotChunk>>,
            ) -> Result<Response<SnapshotResponse>, Status> {
                self.0.snapshot(messages(request.into_inner())).await.map(Response::new)
            }

            async fn forward(
                &self,
                request: Request<Streaming<ForwardRequest>>,
            ) -> Result<Response<Self::ForwardStream>, Status> {
                self.0.forward(messages(request.into_inner())).await.map(Response::new)
            }

            async fn confirm(
                &self,
                request: Request<Streaming<ConfirmRequest>>,
            ) -> Result<Response<Self::ConfirmStream>, Status> {
                self.0.confirm(messages(request.into_inner())).await.map(Response::new)
            }

            $(async fn $ask(
                &self,
                request: Request<internal::$Request>,
            ) -> Result<Response<internal::$Response>, Status> {
                let this: &dyn Peer = &self.0;
                this.$ask(request.into_inner()).await.map(Response::new)
            })*
        }

        #[tonic::async_trait]
        impl Join for Answering {
            $(async fn $open_ask(
                &self,
                request: Request<internal::$OpenRequest>,
            ) -> Result<Response<internal::$OpenResponse>, Status> {
                let this: &dyn Peer = &self.0;
                this.$open_ask(request.into_inner()).await.map(Response::new)
            })*
        }
    };
}

questions!(over_grpc);

/// The gRPC handler for calls from other nodes.
pub struct Answering(PeerService);

/// Creates the service that cluster members use to call each other. Calls addressed to a different node are rejected
/// before their messages are decoded.
pub(crate) fn peer_service(node: Node) -> Checked {
    let inner = PeerServer::new(Answering(PeerService::new(node.clone())))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let start = incarnations_text(node.starts().own());
    Checked { node, start, inner }
}

/// Wraps the peer service and verifies the cluster, sender and recipient of every call.
#[derive(Clone)]
pub struct Checked {
    node: Node,
    /// This node's restart history, encoded as a header value and sent with every response.
    start: String,
    inner: PeerServer<Answering>,
}

impl Checked {
    /// Accepts a request for frames, and serves them in a task of their own.
    fn serve_frames(&self, request: http::Request<Body>) -> http::Response<Body> {
        let (service, tasks) = (PeerService::new(self.node.clone()), self.node.tasks());
        let Some(path) = [APPEND, FORWARD, CONFIRM].into_iter().find(|path| *path == request.uri().path()) else {
            return Status::unimplemented("this call has no frames").into_http();
        };
        if let Some(connection) = request.extensions().get::<ConnectionInfo>() {
            connection.stop_joining_writes();
        }
        let (response, socket) = frames::accept(request);
        let tasks = if path == APPEND { tasks.for_consensus() } else { tasks.for_clients() };
        tasks.spawn(async move {
            let Some(socket) = socket.await else { return };
            match path {
                APPEND => socket.serve(|requests| service.append(requests)).await,
                FORWARD => socket.serve(|requests| service.forward(requests)).await,
                _ => socket.serve(|requests| service.confirm(requests)).await,
            }
        });
        response
    }
}

impl NamedService for Checked {
    const NAME: &'static str = PeerServer::<Answering>::NAME;
}

impl Service<http::Request<Body>> for Checked {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let envelope = envelope(request.headers());
        let admitted = envelope.and_then(|envelope| {
            self.node.admit(&envelope)?;
            http::HeaderValue::from_str(&self.start)
                .map_err(|_| Status::internal("the node incarnation is not a valid header value"))
        });
        let start = match admitted {
            Ok(start) => start,
            Err(status) => return Box::pin(std::future::ready(Ok(status.into_http()))),
        };
        let connection = request.extensions().get::<ConnectionInfo>();
        if let Some(connection) = connection.filter(|_| OPEN_TO_THE_END.contains(&request.uri().path())) {
            connection.do_not_wait();
        }
        let answering = match frames::is_requested(&request) {
            true => Box::pin(std::future::ready(Ok(self.serve_frames(request)))),
            false => self.inner.call(request),
        };
        Box::pin(async move {
            let mut response = answering.await?;
            response.headers_mut().insert(START, start);
            Ok(response)
        })
    }
}

/// Creates the service that new nodes use to join the cluster.
pub(crate) fn join_service(node: Node) -> JoinServer<Answering> {
    JoinServer::new(Answering(PeerService::new(node)))
}

/// Tells a rejected request's connection, and records a problem if the request claims to come from a node. Returns `refusal`.
pub(crate) fn rejected(request: &http::Request<Body>, refusal: Status) -> Status {
    let connection = request.extensions().get::<ConnectionInfo>();
    if let (Some(connection), Code::Unauthenticated) = (connection, refusal.code()) {
        connection.refuse_call();
    }
    if request.uri().path().starts_with("/mokv.internal.") {
        let address = connection.and_then(ConnectionInfo::address);
        let peer = address.map_or_else(|| "an unknown address".into(), |address| address.ip().to_string());
        let reason = refusal.message();
        problems::report(Problem::RefusedPeer, format_args!("rejected a request from the node at {peer}: {reason}"));
    }
    refusal
}

fn envelope(headers: &http::HeaderMap) -> Result<Envelope, Status> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let number = |name: &str| text(name).and_then(|value| value.parse().ok());
    let (cluster_id, start) = (text(CLUSTER).map(str::to_owned), text(START).and_then(incarnations_from_text));
    let known = text(KNOWN).and_then(start_from_text).and_then(|(incarnation, numbers)| {
        let number = *numbers.first()?;
        Some(Start { incarnation, number })
    });
    match (cluster_id, number(FROM), number(TO), start) {
        (Some(cluster_id), Some(from), Some(to), Some(start)) => Ok(Envelope { cluster_id, from, to, start, known }),
        _ => Err(Status::failed_precondition("this service is for the members of a cluster, not for clients")),
    }
}

/// Parses the remote node's restart history from the response metadata.
fn answering_start(metadata: &MetadataMap) -> Option<IncarnationHistory> {
    incarnations_from_text(metadata.get(START)?.to_str().ok()?)
}

fn incarnations_text(incarnations: &IncarnationHistory) -> String {
    start_text(incarnations.start().incarnation, incarnations.numbers())
}

fn incarnations_from_text(text: &str) -> Option<IncarnationHistory> {
    let (incarnation, numbers) = start_from_text(text)?;
    IncarnationHistory::from_parts(incarnation, numbers)
}

fn start_text(incarnation: u64, numbers: &[u64]) -> String {
    numbers.iter().fold(incarnation.to_string(), |text, number| format!("{text} {number:016x}"))
}

fn start_from_text(text: &str) -> Option<(u64, Vec<u64>)> {
    let mut parts = text.split(' ');
    let incarnation = parts.next()?.parse().ok()?;
    let numbers: Result<_, _> = parts.map(|number| u64::from_str_radix(number, 16)).collect();
    Some((incarnation, numbers.ok()?))
}

/// Converts a stream from the network to a plain message stream that ends at the first error.
fn messages<T: Send + 'static>(stream: impl Stream<Item = Result<T, Status>> + Send + 'static) -> MessageStream<T> {
    stream.scan((), |(), message| std::future::ready(message.ok())).boxed()
}

#[cfg(test)]
mod tests {
    use std::io;

    use hyper_util::rt::TokioIo;
    use mokv_raft::peer::is_refused;
    use mokv_raft::peer::test_caller as caller;
    use tokio::io::DuplexStream;
    use tokio::time::sleep;

    use super::*;

    /// A connector whose first attempt hangs. All later attempts are refused.
    #[derive(Clone, Default)]
    struct HangsOnce {
        has_hung: bool,
    }

    impl Service<http::Uri> for HangsOnce {
        type Response = TokioIo<DuplexStream>;
        type Error = io::Error;
        type Future = BoxFuture<Self::Response, io::Error>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Uri) -> Self::Future {
            match std::mem::replace(&mut self.has_hung, true) {
                false => Box::pin(std::future::pending()),
                true => Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) }),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_does_not_get_the_connection_error_of_an_earlier_call() {
        let target = RpcTarget { node_id: Some(2), rpc_addr: "node-2:8400".into() };
        let network = GrpcNetwork::over(HangsOnce::default());
        let peer = network.peer(&caller(1, &[1]), &target, ConnectionClass::Forward);
        let identify = || peer.identify(internal::IdentifyRequest {});
        assert!(timeout(CONNECT_TIMEOUT / 2, identify()).await.is_err(), "the first call gives up while connecting");
        sleep(10 * CONNECT_TIMEOUT).await;
        let status = identify().await.expect_err("no node listens");
        assert!(is_refused(&status), "{status:?}");
    }

    #[test]
    fn incarnation_history_round_trips() {
        for numbers in [&[][..], &[7], &[u64::MAX, 0]] {
            let incarnations =
                numbers.iter().fold(IncarnationHistory::default(), |incarnations, number| incarnations.next(*number));
            assert_eq!(incarnations_from_text(&incarnations_text(&incarnations)), Some(incarnations));
        }
        for text in ["", "x", "1", "0 7", "1 7 7", "1 z", "1  7"] {
            assert_eq!(incarnations_from_text(text), None, "{text}");
        }
    }
}
