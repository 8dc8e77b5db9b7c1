//! Tests the client against a fake server with fault injection.

mod documents;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::IntoFuture;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use mokv_client::{Client, Error, KeyRange, Server};
use mokv_proto::api::kv_server::{Kv, KvServer};
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as Answer;
use mokv_proto::api::{
    self, DeleteRequest, DeleteResponse, GetRequest, GetResponse, GetServersResponse, ListRequest, OpenSessionResponse,
    PipelineError, PipelineOperation, PipelineRequest, PipelineResponse, PipelineResult, RequestId, SetRequest,
    SetResponse,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};

use tonic::codegen::http;
use tonic::{Code, Request, Response, Status, Streaming, transport};
use tonic_types::{ErrorDetails, StatusExt};
use tower::util::MapResponseLayer;

/// The TTL of every lease of the fake server.
const LEASE_TTL_MS: u64 = 600_000;
/// Size in bytes of a value that the client sends in a unary call instead of the pipeline.
const TOO_LARGE_FOR_A_BATCH: usize = 257 << 10;

/// A fault that the fake server injects into an operation.
enum Trouble {
    /// Reject the operation without applying it.
    Refuse(Status),
    /// Apply the operation, but respond with this error.
    LoseAnswer(Status),
    /// Never respond to the operation.
    Hang,
    /// Apply the operation and respond after this delay.
    Tarry(Duration),
    /// Report an unknown outcome just before the operation's timeout, as a node with a slow disk does.
    RunOutOfTime,
    /// Apply the operation, then close the stream without responding.
    EndStream,
}

/// A way in which a simulated proxy breaks a response.
enum Lost {
    /// Replace the response with this HTTP status, as if the backend were down.
    Status(u16),
    /// Drop the response's trailers, which contain the gRPC status.
    End,
}

struct Write {
    id: Option<RequestId>,
    /// The timeout that the client sent with the write.
    timeout: Duration,
}

/// An in-process fake server that supports fault injection.
#[derive(Clone, Default)]
struct Fake {
    /// Faults to inject into the next write or list requests, one per request.
    troubles: Arc<Mutex<VecDeque<Trouble>>>,
    /// While this flag is set, the server doesn't respond to operations or probes.
    hangs: Arc<AtomicBool>,
    pairs: Arc<Mutex<BTreeMap<String, bytes::Bytes>>>,
    /// All writes received, in order of arrival.
    writes: Arc<Mutex<Vec<Write>>>,
    /// Number of operations in each pipeline message received.
    messages: Arc<Mutex<Vec<usize>>>,
    reads: Arc<AtomicUsize>,
    sessions: Arc<AtomicU64>,
    servers: Arc<Mutex<Vec<Server>>>,
    /// Number of keepalive streams opened.
    keep_alives: Arc<AtomicUsize>,
    /// Delay before each response to a probe.
    probe_delay: Option<Duration>,
    /// Delay before each response to a read.
    read_delay: Option<Duration>,
    /// The client addresses of the connections that have carried a probe.
    probed_from: Arc<Mutex<BTreeSet<SocketAddr>>>,
}

impl Fake {
    fn new() -> Self {
        Self::default()
    }

    fn with_troubles(troubles: impl IntoIterator<Item = Trouble>) -> Self {
        let fake = Self::new();
        fake.troubles.lock().unwrap().extend(troubles);
        fake
    }

    /// Starts the server on a free port and returns its address. The server runs until the test ends.
    async fn start(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let kv = KvServer::new(self.clone()).max_decoding_message_size(8 << 20).max_encoding_message_size(8 << 20);
        let serving = transport::Server::builder().add_service(kv);
        tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    /// Starts the server behind a simulated proxy that applies the faults in `lost` to the first responses.
    async fn start_behind_proxy(&self, lost: impl IntoIterator<Item = Lost>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let lost: Arc<Mutex<VecDeque<Lost>>> = Arc::new(Mutex::new(lost.into_iter().collect()));
        let proxy = MapResponseLayer::new(move |response: http::Response<tonic::body::Body>| {
            match lost.lock().unwrap().pop_front() {
                None => response,
                Some(Lost::Status(code)) => {
                    http::Response::builder().status(code).body(tonic::body::Body::empty()).unwrap()
                }
                Some(Lost::End) => response.map(|body| {
                    let data = tokio_stream::StreamExt::map(body.into_data_stream(), |data| data.map(Frame::data));
                    tonic::body::Body::new(StreamBody::new(data))
                }),
            }
        });
        let serving = transport::Server::builder().layer(proxy).add_service(KvServer::new(self.clone()));
        tokio::spawn(serving.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    /// Sets the server list that this server returns. The first address is reported as the leader.
    fn lists(&self, addresses: &[&str]) {
        let server = |(index, address): (usize, &&str)| Server {
            zone: String::new(),
            id: format!("node-{index}"),
            rpc_addr: (*address).to_owned(),
            is_leader: index == 0,
            node_id: index as u64 + 1,
            is_voter: true,
        };
        *self.servers.lock().unwrap() = addresses.iter().enumerate().map(server).collect();
    }

    /// Waits until the `hangs` flag is cleared.
    async fn stand_still(&self) {
        while self.hangs.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn carry_out(&self, operation: Operation, timeout: Duration) -> Result<Answer, Status> {
        self.stand_still().await;
        match operation {
            Operation::Get(GetRequest { key, .. }) => {
                if let Some(delay) = self.read_delay {
                    tokio::time::sleep(delay).await;
                }
                self.reads.fetch_add(1, Ordering::SeqCst);
                let found = self.pairs.lock().unwrap().get(&key).cloned();
                let value = found.ok_or_else(|| Status::not_found(format!("no value for key: {key}")))?;
                Ok(Answer::Get(GetResponse { key, value, revision: 7, ..GetResponse::default() }))
            }
            Operation::Set(SetRequest { key, value, request_id: id, .. }) => {
                self.writes.lock().unwrap().push(Write { id, timeout });
                self.meet(|| {
                    self.pairs.lock().unwrap().insert(key, value);
                    Answer::Set(SetResponse { ok: true, revision: 9, ..SetResponse::default() })
                })
                .await
            }
            Operation::Delete(DeleteRequest { key, request_id: id, .. }) => {
                self.writes.lock().unwrap().push(Write { id, timeout });
                self.meet(|| {
                    let existed = self.pairs.lock().unwrap().remove(&key).is_some();
                    Answer::Delete(DeleteResponse { ok: true, existed, ..DeleteResponse::default() })
                })
                .await
            }
            Operation::OpenSession(_) => {
                let client_id = self.sessions.fetch_add(1, Ordering::SeqCst) + 1;
                Ok(Answer::OpenSession(OpenSessionResponse { client_id }))
            }
            Operation::GetLease(api::GetLeaseRequest { lease_id, .. }) => {
                let (ttl_ms, remaining_ms) = (LEASE_TTL_MS, LEASE_TTL_MS / 10);
                Ok(Answer::GetLease(api::GetLeaseResponse { lease_id, ttl_ms, remaining_ms, ..Default::default() }))
            }
            _ => Err(Status::unimplemented("not supported by the fake server")),
        }
    }

    async fn meet(&self, act: impl FnOnce() -> Answer) -> Result<Answer, Status> {
        let trouble = self.troubles.lock().unwrap().pop_front();
        match trouble {
            Some(Trouble::Refuse(status)) => Err(status),
            Some(Trouble::LoseAnswer(status)) => {
                act();
                Err(status)
            }
            Some(Trouble::EndStream) => {
                act();
                Err(Status::data_loss("end"))
            }
            Some(Trouble::Hang) => std::future::pending().await,
            Some(Trouble::RunOutOfTime) => {
                let timeout = self.writes.lock().unwrap().last().unwrap().timeout;
                tokio::time::sleep(timeout * 9 / 10).await;
                Err(unknown())
            }
            Some(Trouble::Tarry(time)) => {
                tokio::time::sleep(time).await;
                Ok(act())
            }
            None => Ok(act()),
        }
    }

    fn writes(&self) -> Vec<Option<RequestId>> {
        self.writes.lock().unwrap().iter().map(|write| write.id).collect()
    }
}

/// Implements a unary RPC handler by delegating to `Fake::carry_out`.
macro_rules! unary {
    ($fake:ident, $request:ident, $operation:ident) => {{
        let timeout = grpc_timeout(&$request);
        match $fake.carry_out(Operation::$operation($request.into_inner()), timeout).await? {
            Answer::$operation(answer) => Ok(Response::new(answer)),
            _ => unreachable!("the response type does not match the request"),
        }
    }};
}

type BoxStream<T> = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Kv for Fake {
    type ListStream = ReceiverStream<Result<GetResponse, Status>>;
    type WatchStream = BoxStream<api::WatchResponse>;
    type PipelineStream = BoxStream<api::PipelineResponse>;
    type KeepLeaseAliveStream = BoxStream<api::KeepLeaseAliveResponse>;

    async fn get(&self, request: Request<api::GetRequest>) -> Result<Response<api::GetResponse>, Status> {
        unary!(self, request, Get)
    }

    async fn set(&self, request: Request<api::SetRequest>) -> Result<Response<api::SetResponse>, Status> {
        unary!(self, request, Set)
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> Result<Response<api::DeleteResponse>, Status> {
        unary!(self, request, Delete)
    }

    async fn browse(&self, _: Request<api::BrowseRequest>) -> Result<Response<api::BrowseResponse>, Status> {
        Err(Status::unimplemented("browse"))
    }

    async fn open_session(
        &self,
        request: Request<api::OpenSessionRequest>,
    ) -> Result<Response<api::OpenSessionResponse>, Status> {
        unary!(self, request, OpenSession)
    }

    async fn delete_range(
        &self,
        request: Request<api::DeleteRangeRequest>,
    ) -> Result<Response<api::DeleteRangeResponse>, Status> {
        unary!(self, request, DeleteRange)
    }

    async fn increment(
        &self,
        request: Request<api::IncrementRequest>,
    ) -> Result<Response<api::IncrementResponse>, Status> {
        unary!(self, request, Increment)
    }

    async fn txn(&self, request: Request<api::TxnRequest>) -> Result<Response<api::TxnResponse>, Status> {
        unary!(self, request, Txn)
    }

    async fn count(&self, request: Request<api::CountRequest>) -> Result<Response<api::CountResponse>, Status> {
        unary!(self, request, Count)
    }

    async fn grant_lease(
        &self,
        request: Request<api::GrantLeaseRequest>,
    ) -> Result<Response<api::GrantLeaseResponse>, Status> {
        unary!(self, request, GrantLease)
    }

    async fn revoke_lease(
        &self,
        request: Request<api::RevokeLeaseRequest>,
    ) -> Result<Response<api::RevokeLeaseResponse>, Status> {
        unary!(self, request, RevokeLease)
    }

    async fn get_lease(
        &self,
        request: Request<api::GetLeaseRequest>,
    ) -> Result<Response<api::GetLeaseResponse>, Status> {
        unary!(self, request, GetLease)
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let (fake, mut requests) = (self.clone(), request.into_inner());
        let (answers, stream) = mpsc::channel(16);
        tokio::spawn(async move {
            while let Ok(Some(message)) = requests.message().await {
                fake.messages.lock().unwrap().push(message.operations.len());
                for PipelineOperation { number, timeout_ms, operation, .. } in message.operations {
                    let (fake, answers) = (fake.clone(), answers.clone());
                    tokio::spawn(async move {
                        let timeout = Duration::from_millis(timeout_ms.into());
                        let result = match fake.carry_out(operation.unwrap(), timeout).await {
                            Ok(answer) => answer,
                            Err(status) if status.code() == Code::DataLoss => {
                                answers.send(Err(Status::unavailable("stopping"))).await.unwrap();
                                return;
                            }
                            Err(status) => Answer::Error(PipelineError {
                                code: status.code().into(),
                                message: status.message().into(),
                                details: status.details().to_vec().into(),
                            }),
                        };
                        let results = vec![PipelineResult { number, result: Some(result) }];
                        // Ignore send errors, because the client may have disconnected.
                        drop(answers.send(Ok(PipelineResponse { results })).await);
                    });
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<Self::ListStream>, Status> {
        let request = request.into_inner();
        let (pairs, stream) = mpsc::channel(16);
        let from = request.prefix.clone().max(request.start);
        for (key, value) in self.pairs.lock().unwrap().range(from..) {
            let mut pair = GetResponse { value: value.clone(), ..GetResponse::default() };
            // A final `~` stands for a byte that is not UTF-8.
            match key.strip_suffix('~') {
                Some(start) => pair.key_bytes = [start.as_bytes(), b"\xff"].concat().into(),
                None => pair.key.clone_from(key),
            }
            pairs.try_send(Ok(pair)).unwrap();
        }
        match self.troubles.lock().unwrap().pop_front() {
            Some(Trouble::Hang) => drop(tokio::spawn(async move { pairs.closed().await })),
            Some(Trouble::Refuse(status)) => pairs.try_send(Err(status)).unwrap(),
            _ => {}
        }
        let mut response = Response::new(ReceiverStream::new(stream));
        response.metadata_mut().insert("mokv-revision", 7.into());
        Ok(response)
    }

    async fn get_servers(&self, request: Request<()>) -> Result<Response<GetServersResponse>, Status> {
        self.probed_from.lock().unwrap().extend(request.remote_addr());
        if let Some(delay) = self.probe_delay {
            tokio::time::sleep(delay).await;
        }
        self.stand_still().await;
        Ok(Response::new(GetServersResponse { servers: self.servers.lock().unwrap().clone() }))
    }

    async fn list_leases(
        &self,
        _: Request<api::ListLeasesRequest>,
    ) -> Result<Response<api::ListLeasesResponse>, Status> {
        Err(Status::unimplemented("list_leases"))
    }

    async fn watch(&self, _: Request<api::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("watch"))
    }

    /// Answers a renewal only after the client has lost patience and opened another stream.
    async fn keep_lease_alive(
        &self,
        request: Request<Streaming<api::KeepLeaseAliveRequest>>,
    ) -> Result<Response<Self::KeepLeaseAliveStream>, Status> {
        let streams = self.keep_alives.clone();
        let number = streams.fetch_add(1, Ordering::SeqCst) + 1;
        let answers = tokio_stream::StreamExt::then(request.into_inner(), move |renewal| {
            let streams = streams.clone();
            async move {
                until("another stream", || streams.load(Ordering::SeqCst) > number).await;
                Ok(api::KeepLeaseAliveResponse { lease_id: renewal?.lease_id, ttl_ms: LEASE_TTL_MS })
            }
        });
        Ok(Response::new(Box::pin(answers)))
    }
}

fn grpc_timeout<T>(request: &Request<T>) -> Duration {
    let text = request.metadata().get("grpc-timeout").expect("a deadline").to_str().unwrap();
    Duration::from_micros(text.strip_suffix('u').expect(text).parse().unwrap())
}

fn status(code: Code, reason: &str) -> Status {
    Status::with_error_details(code, reason, ErrorDetails::with_error_info(reason, "mokv", []))
}

fn no_leader() -> Status {
    status(Code::Unavailable, "NO_LEADER")
}

fn unknown() -> Status {
    status(Code::Unavailable, "OUTCOME_UNKNOWN")
}

/// Returns a local address that refuses connections.
async fn nobody() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().to_string()
}

fn connect(endpoints: &[&str]) -> Client {
    Client::connect(&format!("mokv://{}", endpoints.join(","))).unwrap()
}

/// Polls until the condition is true. Panics after 20 seconds.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(20), "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn reads_and_writes_come_through() {
    for (value, is_pipelined) in [("1".to_owned(), true), ("1".repeat(TOO_LARGE_FOR_A_BATCH), false)] {
        let fake = Fake::new();
        let client = connect(&[&fake.start().await]).at_most_once();
        assert!(client.set("a", value.clone()).await.unwrap().ok);
        assert_eq!(fake.messages.lock().unwrap().is_empty(), !is_pipelined);
        assert_eq!(client.get("a").await.unwrap().unwrap().value, value);
        assert_eq!(client.get("a").local().await.unwrap().unwrap().value, value);
        assert!(client.delete("a").await.unwrap().existed);
        assert!(!client.delete("a").await.unwrap().existed);
        assert_eq!(client.get("a").await, Ok(None));
        fake.lists(&["a:1"]);
        assert_eq!(client.servers().await.unwrap()[0].id, "node-0");
    }
}

#[tokio::test]
async fn concurrent_requests_are_batched() {
    let fake = Fake::new();
    let client = connect(&[&fake.start().await]);
    client.set("a", "1").await.unwrap();
    let callers: Vec<_> = (0..256).map(|_| tokio::spawn(client.get("a").into_future())).collect();
    for caller in callers {
        assert!(caller.await.unwrap().unwrap().is_some());
    }
    let messages = fake.messages.lock().unwrap().clone();
    assert_eq!(messages.iter().sum::<usize>(), 258, "a session, a set, and the reads");
    assert!(messages.len() < 50, "{messages:?}");
}

#[tokio::test]
async fn batches_respect_the_message_size_limit() {
    let fake = Fake::new();
    let client = connect(&[&fake.start().await]);
    let value = vec![7; 3 << 20];
    let writes: Vec<_> = ["a", "b", "c"].map(|key| tokio::spawn(client.set(key, value.clone()).into_future())).into();
    for write in writes {
        write.await.unwrap().unwrap();
    }
    assert_eq!(client.get("b").await.unwrap().unwrap().value, value);
}

#[tokio::test]
async fn a_list_arrives_in_order_with_its_revision() {
    let fake = Fake::new();
    let client = connect(&[&fake.start().await]);
    for key in ["b", "c", "a"] {
        client.set(key, key.to_owned()).await.unwrap();
    }
    let list = client.list(KeyRange::prefix("b")).await.unwrap();
    assert_eq!(list.revision(), Some(7));
    let keys: Vec<String> = list.all().await.unwrap().into_iter().map(|pair| pair.key).collect();
    assert_eq!(keys, ["b", "c"]);
}

#[tokio::test]
async fn interrupted_list_resumes_after_the_last_key() {
    let fake = Fake::new();
    let client = connect(&[&fake.start().await]);
    for key in ["a", "b"] {
        client.set(key, "1").await.unwrap();
    }
    let mut list = client.list(KeyRange::all()).await.unwrap();
    assert_eq!(list.next().await.unwrap().unwrap().key, "a");
    assert_eq!(list.next().await.unwrap().unwrap().key, "b");
    assert_eq!(list.next().await, Ok(None));

    fake.troubles.lock().unwrap().push_back(Trouble::Refuse(Status::unavailable("stopping")));
    let mut list = client.list(KeyRange::all()).await.unwrap();
    assert_eq!(list.next().await.unwrap().unwrap().key, "a");
    fake.pairs.lock().unwrap().insert("c".into(), "1".into());
    assert_eq!(list.next().await.unwrap().unwrap().key, "b");
    assert_eq!(list.next().await.unwrap().unwrap().key, "c");
    assert_eq!(list.next().await, Ok(None));
}

#[tokio::test]
async fn list_interrupted_after_binary_keys_repeats_none() {
    let fake = Fake::new();
    let client = connect(&[&fake.start().await]);
    for key in ["a~", "b", "c~", "d~"] {
        client.set(key, key).await.unwrap();
    }
    fake.troubles.lock().unwrap().push_back(Trouble::Refuse(Status::unavailable("stopping")));
    let list = client.list(KeyRange::all()).await.unwrap();
    fake.pairs.lock().unwrap().insert("e".into(), "e".into());
    let values: Vec<_> = list.all().await.unwrap().into_iter().map(|pair| pair.value).collect();
    assert_eq!(values, ["a~", "b", "c~", "d~", "e"]);
}

#[tokio::test]
async fn list_is_complete_despite_proxy_errors() {
    for lost in [Lost::Status(502), Lost::Status(503), Lost::Status(504), Lost::End] {
        let fake = Fake::new();
        for n in 0..5 {
            fake.pairs.lock().unwrap().insert(format!("k{n}"), "v".into());
        }
        let client = Client::connect(&fake.start_behind_proxy([lost]).await).unwrap();
        let pairs = client.list(KeyRange::all()).await.unwrap().all().await.unwrap();
        assert_eq!(pairs.len(), 5);
        assert!(client.get("k1").await.unwrap().is_some());
    }
}

#[tokio::test]
async fn stalled_list_times_out() {
    let fake = Fake::with_troubles([Trouble::Hang, Trouble::Hang]);
    let client = connect(&[&fake.start().await]).with_timeout(Duration::from_millis(50));
    let mut list = client.list(KeyRange::all()).await.unwrap();
    assert!(matches!(list.next().await, Err(Error::Unavailable(_))));
}

#[tokio::test]
async fn unreachable_node_is_skipped() {
    let fake = Fake::new();
    let (down, up) = (nobody().await, fake.start().await);
    let client = connect(&[&down, &up]);
    for _ in 0..20 {
        client.set("a", "1").await.unwrap();
        assert!(client.get("a").await.unwrap().is_some());
    }
    assert_eq!(fake.writes().len(), 20);
}

#[tokio::test]
async fn unavailable_error_lists_all_endpoints() {
    let (one, two) = (nobody().await, nobody().await);
    let error = connect(&[&one, &two]).fail_fast().set("a", "1").await.unwrap_err();
    let Error::Unavailable(reason) = error else { panic!("{error:?}") };
    assert!(reason.contains(&one) && reason.contains(&two) && reason.contains("refused"), "{reason}");
}

#[tokio::test]
async fn at_most_once_write_is_retried_only_if_it_had_no_effect() {
    let fake = Fake::with_troubles([Trouble::Refuse(no_leader())]);
    let client = connect(&[&fake.start().await]).at_most_once();
    client.set("a", "1").await.unwrap();
    assert_eq!(fake.writes(), [None, None]);

    for trouble in [Trouble::LoseAnswer(unknown()), Trouble::EndStream] {
        let fake = Fake::with_troubles([trouble]);
        let client = connect(&[&fake.start().await]).at_most_once();
        assert!(matches!(client.set("a", "1").await, Err(Error::OutcomeUnknown(_))));
        assert_eq!(fake.writes(), [None]);
        assert_eq!(client.set("a", "2").await.unwrap().revision, 9, "the next write is unaffected");
    }
}

#[tokio::test]
async fn write_is_retried_with_the_same_request_id() {
    let troubles = [
        Trouble::LoseAnswer(unknown()),
        Trouble::Refuse(no_leader()),
        Trouble::EndStream,
        Trouble::LoseAnswer(unknown()),
    ];
    let fake = Fake::with_troubles(troubles);
    let client = connect(&[&fake.start().await]);
    client.set("a", "1").await.unwrap();
    client.delete("a").await.unwrap();
    let id = |sequence| Some(RequestId { client_id: 1, sequence, first_unanswered: sequence });
    assert_eq!(fake.writes(), [id(1), id(1), id(1), id(1), id(1), id(2)]);
}

#[tokio::test]
async fn pending_write_does_not_block_other_writes() {
    let fake = Fake::with_troubles([Trouble::Hang]);
    let client = connect(&[&fake.start().await]);
    let slow = tokio::spawn(client.set("a", "1").into_future());
    until("the first write arrives", || !fake.writes().is_empty()).await;
    client.set("b", "1").await.unwrap();
    assert_eq!(fake.writes()[1], Some(RequestId { client_id: 1, sequence: 2, first_unanswered: 1 }));
    slow.abort();
    assert!(slow.await.unwrap_err().is_cancelled());
    client.set("c", "1").await.unwrap();
    assert_eq!(fake.writes()[2], Some(RequestId { client_id: 1, sequence: 3, first_unanswered: 3 }));
}

#[tokio::test]
async fn expired_session_is_reopened_if_the_write_had_no_effect() {
    let expired = || Trouble::Refuse(status(Code::Aborted, "SESSION_EXPIRED"));
    let full = Trouble::Refuse(status(Code::ResourceExhausted, "SESSION_FULL"));
    let fake = Fake::with_troubles([expired(), full]);
    let client = connect(&[&fake.start().await]);
    client.set("a", "1").await.unwrap();
    let id = |client_id, sequence| Some(RequestId { client_id, sequence, first_unanswered: sequence });
    assert_eq!(fake.writes(), [id(1, 1), id(2, 1), id(3, 1)]);

    fake.troubles.lock().unwrap().extend([Trouble::LoseAnswer(unknown()), expired()]);
    assert!(matches!(client.set("a", "1").await, Err(Error::OutcomeUnknown(_))));
    client.set("a", "1").await.unwrap();
    assert_eq!(fake.writes()[3..], [id(3, 2), id(3, 2), id(3, 3)]);

    fake.troubles.lock().unwrap().extend((0..10).map(|_| expired()));
    assert!(matches!(client.set("a", "1").await, Err(Error::Unavailable(_))), "session retries are limited");
}

#[tokio::test]
async fn deadline_is_enforced_and_sent_to_the_server() {
    for bytes in [1, TOO_LARGE_FOR_A_BATCH] {
        let fake = Fake::with_troubles([Trouble::Hang]);
        let client = connect(&[&fake.start().await]).at_most_once().with_timeout(Duration::from_millis(200));
        assert!(matches!(client.set("a", "1".repeat(bytes)).await, Err(Error::OutcomeUnknown(_))));
        let timeout = fake.writes.lock().unwrap()[0].timeout;
        assert!(Duration::from_millis(1) <= timeout && timeout <= Duration::from_millis(200), "{timeout:?}");
        fake.hangs.store(true, Ordering::SeqCst);
        assert!(matches!(client.get("a").await, Err(Error::Unavailable(_))));
        assert!(matches!(client.servers().await, Err(Error::Unavailable(_))));
    }
}

/// Each call times out independently, even though all calls share one stream.
#[tokio::test]
async fn each_caller_has_a_deadline_of_its_own() {
    let fake = Fake::with_troubles([(); 4].map(|()| Trouble::Hang));
    let client = connect(&[&fake.start().await]).at_most_once();
    let ended = Arc::new(Mutex::new(Vec::new()));
    let callers = [600, 200, 20_000, 400].map(|millis| {
        let (timeout, client, ended) = (Duration::from_millis(millis), client.clone(), ended.clone());
        tokio::spawn(async move {
            let began = Instant::now();
            let outcome = client.set("a", "1").timeout(timeout).await;
            assert!(matches!(outcome, Err(Error::OutcomeUnknown(_))), "{outcome:?}");
            assert!(began.elapsed() >= timeout, "{timeout:?}: {:?}", began.elapsed());
            ended.lock().unwrap().push(millis);
        })
    });
    until("three have given up", || ended.lock().unwrap().len() == 3).await;
    assert_eq!(*ended.lock().unwrap(), [200, 400, 600]);
    client.set("b", "2").await.unwrap();
    callers.iter().for_each(|caller| caller.abort());
}

#[tokio::test]
async fn a_write_gives_up_at_the_deadline_too() {
    let client = connect(&[&nobody().await]).with_timeout(Duration::from_secs(1));
    let error = client.set("a", "1").await.unwrap_err();
    // The error must report the refused connection rather than a generic timeout.
    assert!(matches!(&error, Error::Unavailable(reason) if reason.contains("refused")), "{error:?}");
}

/// Starts a TCP proxy for `server` that drops a connection as soon as the bytes `key` pass through it.
async fn breaking(server: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let server = server.clone();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(server).await.unwrap();
                let (mut asked, mut answered) = ([0; 1024], [0; 1024]);
                loop {
                    let (to, bytes) = tokio::select! {
                        read = client.read(&mut asked) => (&mut server, &asked[..read.unwrap_or(0)]),
                        read = server.read(&mut answered) => (&mut client, &answered[..read.unwrap_or(0)]),
                    };
                    if bytes.is_empty() || bytes.windows(3).any(|bytes| bytes == b"key") {
                        return;
                    }
                    to.write_all(bytes).await.unwrap();
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn a_connection_that_breaks_leaves_a_write_unknown() {
    let client = connect(&[&breaking(Fake::new().start().await).await]).at_most_once();
    let client = client.with_timeout(Duration::from_secs(1));
    let error = client.set("key", "1").await.unwrap_err();
    assert!(matches!(&error, Error::OutcomeUnknown(_)), "{error:?}");
    let error = client.get("key").await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable(_)), "{error:?}");
}

#[tokio::test]
async fn a_node_that_never_answered_gets_no_write() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = connect(&[&listener.local_addr().unwrap().to_string()]).at_most_once();
    let error = client.with_timeout(Duration::from_millis(300)).set("key", "1").await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable(reason) if reason.contains("does not answer")), "{error:?}");
}

/// Starts three fake servers that report each other as members, with the first one as the leader.
async fn three() -> ([Fake; 3], [String; 3]) {
    let fakes = [Fake::new(), Fake::new(), Fake::new()];
    let addresses = [fakes[0].start().await, fakes[1].start().await, fakes[2].start().await];
    let named = [&*addresses[0], &*addresses[1], &*addresses[2]];
    fakes.iter().for_each(|fake| fake.lists(&named));
    (fakes, addresses)
}

#[tokio::test]
async fn one_endpoint_is_enough_to_find_the_leader_and_the_others() {
    let (fakes, addresses) = three().await;
    let client = connect(&[&addresses[1]]);
    let began = Instant::now();
    while fakes[0].writes().is_empty() || fakes[2].reads.load(Ordering::SeqCst) == 0 {
        client.set("a", "1").await.unwrap();
        client.get("a").await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(10), "the other nodes were not discovered");
    }
    let elsewhere = fakes[1].writes().len() + fakes[2].writes().len();
    for _ in 0..20 {
        client.set("a", "1").await.unwrap();
    }
    assert_eq!(fakes[1].writes().len() + fakes[2].writes().len(), elsewhere, "writes go to the leader");
}

#[tokio::test]
async fn addresses_that_can_not_be_reached_do_no_harm() {
    let (fakes, addresses) = three().await;
    let nowhere = nobody().await;
    // Simulate a port-forward, where the client can't reach the addresses that the members advertise.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    fakes[1].lists(&[&nowhere, &silent.local_addr().unwrap().to_string()]);
    let client = connect(&[&addresses[1]]).with_timeout(Duration::from_secs(2));
    for _ in 0..50 {
        client.set("a", "1").await.unwrap();
        client.get("a").await.unwrap();
    }
    assert_eq!(fakes[1].writes().len(), 50);
}

#[tokio::test]
async fn single_routing_ignores_discovered_nodes() {
    let (fakes, addresses) = three().await;
    let client = Client::connect(&format!("{}?routing=single", addresses[1])).unwrap();
    for _ in 0..50 {
        client.set("a", "1").await.unwrap();
        client.get("a").await.unwrap();
    }
    assert_eq!((fakes[1].writes().len(), fakes[1].reads.load(Ordering::SeqCst)), (50, 50));
}

/// Connects to three servers and returns the client once it sends its writes to the leader.
async fn leader_found(addresses: &[String; 3], fakes: &[Fake; 3]) -> Client {
    let client = connect(&addresses.each_ref().map(|address| &**address));
    let began = Instant::now();
    loop {
        let before = fakes[0].writes().len();
        for _ in 0..8 {
            client.set("a", "1").await.unwrap();
        }
        // Require eight consecutive writes to reach the leader, to rule out lucky random routing.
        if fakes[0].writes().len() == before + 8 {
            return client;
        }
        assert!(began.elapsed() < Duration::from_secs(10), "the leader is not found");
    }
}

#[tokio::test]
async fn early_response_does_not_mask_a_hung_node() {
    let (fakes, addresses) = three().await;
    let client = leader_found(&addresses, &fakes).await;
    fakes[0].troubles.lock().unwrap().extend([Trouble::Tarry(Duration::from_millis(200)), Trouble::Hang]);
    let before = fakes[0].writes().len();
    let first = tokio::spawn(client.set("a", "2").into_future());
    until("the first is taken", || fakes[0].writes().len() == before + 1).await;
    let second = tokio::spawn(client.set("b", "2").into_future());
    until("the second is taken", || fakes[0].writes().len() == before + 2).await;
    fakes[0].hangs.store(true, Ordering::SeqCst);
    first.await.unwrap().unwrap();
    second.await.unwrap().unwrap();

    let began = Instant::now();
    client.set("c", "2").await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(1), "the hung node was tried again: {:?}", began.elapsed());
}

#[tokio::test]
async fn hung_node_is_avoided_until_it_recovers() {
    let (fakes, addresses) = three().await;
    let client = leader_found(&addresses, &fakes).await;

    // Make the leader stop responding while its connections stay open.
    fakes[0].hangs.store(true, Ordering::SeqCst);
    let began = Instant::now();
    client.set("b", "1").await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(2_500), "{:?}", began.elapsed());
    let began = Instant::now();
    for number in 0..50 {
        client.set("c", "1").await.unwrap();
        // Read a missing key, because the fake servers don't replicate writes to each other.
        client.get(format!("missing-{number}")).await.unwrap();
    }
    assert!(
        began.elapsed() < Duration::from_millis(1_500),
        "the hung node is still being tried: {:?}",
        began.elapsed()
    );

    fakes[0].hangs.store(false, Ordering::SeqCst);
    let before = fakes[0].writes().len();
    let began = Instant::now();
    while fakes[0].writes().len() <= before + 10 {
        client.set("d", "1").await.unwrap();
        assert!(began.elapsed() < Duration::from_secs(20), "the recovered node was never used again");
    }
}

#[tokio::test]
async fn a_retry_gets_more_time_if_the_node_ran_out_of_it() {
    let fake = Fake::with_troubles([Trouble::RunOutOfTime]);
    let addresses = [fake.start().await, fake.start().await];
    let addresses = addresses.each_ref().map(String::as_str);
    fake.lists(&addresses);
    connect(&addresses).set("k", "v").timeout(Duration::from_secs(60)).await.unwrap();
    let timeouts: Vec<_> = fake.writes.lock().unwrap().iter().map(|write| write.timeout).collect();
    assert!(timeouts[1] > timeouts[0] * 3 / 2, "{timeouts:?}");
}

#[tokio::test]
async fn a_distant_node_gets_its_connection_for_streams_in_advance() {
    let fake = Fake { probe_delay: Some(Duration::from_millis(250)), ..Fake::new() };
    let client = connect(&[&fake.start().await]);
    client.get("k").await.unwrap();
    until("a second connection", || fake.probed_from.lock().unwrap().len() == 2).await;
}

#[tokio::test]
async fn a_slow_first_call_connects_for_streams_even_if_the_client_sends_no_probes() {
    let fake = Fake { read_delay: Some(Duration::from_millis(250)), ..Fake::new() };
    let client = Client::connect(&format!("{}?routing=single", fake.start().await)).unwrap();
    client.get("k").await.unwrap();
    until("the connection for streams", || fake.probed_from.lock().unwrap().len() == 1).await;
}

#[tokio::test]
async fn slow_renewals_keep_a_lease_alive() {
    let lease = connect(&[&Fake::new().start().await]).keep_lease_alive(7).await.unwrap();
    until("a renewal", || lease.certain_for() > lease.ttl() / 2).await;
}

#[tokio::test]
async fn causal_session_tracks_the_highest_revision() {
    let fake = Fake::new();
    let client = connect(&[&fake.start().await]);
    let session = client.causal_session();
    assert_eq!(session.revision(), 0);
    session.set("a", "1").await.unwrap();
    assert_eq!(session.revision(), 9);
    // A response with an older revision must not lower the session's revision.
    session.get("a").local().await.unwrap();
    assert_eq!(session.revision(), 9);
    session.saw(12);
    assert_eq!((session.revision(), client.causal_session().revision()), (12, 0));
}

/// Creates a single-threaded runtime, which makes progress only during `block_on`.
fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn one_client_serves_runtimes_one_after_the_other() {
    let servers = Runtime::new().unwrap();
    let addresses: Vec<_> = (0..2).map(|_| servers.block_on(Fake::new().start())).collect();
    let client = connect(&[&addresses[0], &addresses[1]]).fail_fast();
    for round in 0..3 {
        runtime().block_on(async {
            client.set("round", round.to_string()).await.unwrap();
            client.clone().at_most_once().set("round", "once").await.unwrap();
            client.get("round").await.unwrap();
        });
    }
}

#[test]
fn client_works_across_runtimes_that_are_idle_between_calls() {
    let servers = Runtime::new().unwrap();
    let fake = Fake::new();
    let client = connect(&[&servers.block_on(fake.start())]).with_timeout(Duration::from_secs(20));
    let mut runtimes = vec![runtime(), runtime(), runtime()];
    while !runtimes.is_empty() {
        for runtime in &runtimes {
            // Check that the server receives the write only once. A lost response would cause a retry and a higher
            // count.
            let writes = fake.writes.lock().unwrap().len();
            runtime.block_on(client.set("key", "value").into_future()).unwrap();
            assert_eq!(fake.writes.lock().unwrap().len(), writes + 1);
        }
        runtimes.pop();
    }
}

#[test]
fn list_resumes_in_another_runtime() {
    let servers = Runtime::new().unwrap();
    let fake = Fake::new();
    let pairs = ["a", "b", "c"].map(|key| (key.to_owned(), "1".into()));
    fake.pairs.lock().unwrap().extend(pairs);
    // Make the first stream hang, so that the list can only finish in time if the client reopens it.
    fake.troubles.lock().unwrap().push_back(Trouble::Hang);
    let client = connect(&[&servers.block_on(fake.start())]).with_timeout(Duration::from_secs(300));
    let (first, second) = (runtime(), runtime());
    let mut list = first.block_on(client.list(KeyRange::all()).into_future()).unwrap();
    assert_eq!(first.block_on(list.next()).unwrap().unwrap().key, "a");
    let rest = second.block_on(async { timeout(Duration::from_secs(20), list.all()).await.expect("soon") }).unwrap();
    assert_eq!(rest.iter().map(|pair| &pair.key).collect::<Vec<_>>(), ["b", "c"]);
}
