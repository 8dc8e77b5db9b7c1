//! Tests what etcd's clients rely on in a stream of watches.

use bytes::Bytes;
use futures_util::stream;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use mokv_store::command::{self, Group};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Streaming;
use tonic::codegen::http::Request;

use super::{Running, Setup};

const KEYS: usize = 3000;

async fn filled() -> Running {
    let server = Running::start(Setup::default()).await;
    let sets: Vec<_> = (0..KEYS).map(|n| command::set(format!("k/{n}"), "v")).collect();
    server.node.propose(Group::new(&sets)).await.expect("written");
    server
}

fn create(start_revision: i64) -> RequestUnion {
    let all = WatchCreateRequest { key: "k/".into(), range_end: "k0".into(), ..WatchCreateRequest::default() };
    RequestUnion::CreateRequest(WatchCreateRequest { start_revision, fragment: true, ..all })
}

async fn open(server: &Running, requests: Vec<RequestUnion>) -> Streaming<WatchResponse> {
    let requests = stream::iter(requests.into_iter().map(|request| WatchRequest { request_union: Some(request) }));
    WatchClient::new(server.channel().await).watch(requests).await.expect("a stream").into_inner()
}

async fn next(answers: &mut Streaming<WatchResponse>) -> WatchResponse {
    answers.message().await.expect("a response").expect("no end")
}

#[tokio::test]
async fn nothing_comes_between_the_fragments_of_a_revision() {
    let server = filled().await;
    let delete = DeleteRangeRequest { key: "k/".into(), range_end: "k0".into(), prev_kv: false };
    let mut etcd = KvClient::new(server.channel().await);
    let deleted = etcd.delete_range(delete).await.expect("deleted").into_inner();
    let mut answers = open(&server, vec![create(deleted.header.expect("a header").revision); 3]).await;
    let (mut events, mut fragments, mut unfinished) = (0, 0, None);
    while events < 3 * KEYS {
        let answer = next(&mut answers).await;
        assert_eq!(unfinished.unwrap_or(answer.watch_id), answer.watch_id, "after {events} events");
        unfinished = answer.fragment.then_some(answer.watch_id);
        events += answer.events.len();
        fragments += usize::from(answer.fragment);
    }
    assert!(fragments >= 3, "{fragments} fragments");
}

#[tokio::test]
async fn progress_does_not_overtake_the_events_of_a_newer_watch() {
    let server = filled().await;
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    let mut answers = open(&server, vec![create(0), progress, create(1)]).await;
    let (mut created, mut events) = (0, 0);
    loop {
        let answer = next(&mut answers).await;
        if answer.watch_id == -1 {
            return assert!(created == 1 || events == KEYS, "{created} watches got {events} events");
        }
        created += usize::from(answer.created);
        events += answer.events.len();
    }
}

#[tokio::test]
async fn progress_is_not_older_than_the_events_before_it() {
    let server = filled().await;
    let unrelated = WatchCreateRequest { key: "other".into(), start_revision: 1, ..WatchCreateRequest::default() };
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    let newest = server.node.revision().cast_signed();
    let mut answers = open(&server, vec![create(newest), RequestUnion::CreateRequest(unrelated), progress]).await;
    let mut events = 0;
    loop {
        let answer = next(&mut answers).await;
        if answer.watch_id == -1 {
            return assert_eq!((events, answer.header.map(|header| header.revision)), (1, Some(newest)));
        }
        events += answer.events.len();
    }
}

/// Go's client sends one frame per message. This test uses `h2` directly, because tonic would batch the messages.
#[tokio::test]
async fn a_burst_of_small_frames_does_not_end_the_connection() {
    const REQUESTS: usize = 20_000;
    let server = Running::start(Setup::default()).await;
    let socket = TcpStream::connect(server.address).await.expect("a connection");
    let handshake = h2::client::Builder::new().data_frame_budget(usize::MAX).handshake::<_, Bytes>(socket);
    let (mut client, connection) = handshake.await.expect("HTTP/2");
    server.node.tasks().spawn(connection);
    let call = Request::post("http://node/etcdserverpb.Watch/Watch").header("content-type", "application/grpc");
    let (response, mut requests) = client.send_request(call.body(()).expect("a request"), false).expect("a stream");
    let mut responses = response.await.expect("a response").into_body();

    let request = WatchRequest { request_union: Some(create(-1)) }.encode_to_vec();
    let frame = Bytes::from([&[0, 0, 0, 0, request.len() as u8], &request[..]].concat());
    for _ in 0..REQUESTS {
        requests.send_data(frame.clone(), false).expect("an open stream");
    }
    let mut received = Vec::new();
    // All responses are identical, so the length prefix of the first one gives the size of each.
    while received.get(4).is_none_or(|length| received.len() < REQUESTS * (5 + usize::from(*length))) {
        let data = responses.data().await.expect("no end").expect("an open connection");
        responses.flow_control().release_capacity(data.len()).expect("an open stream");
        received.extend_from_slice(&data);
    }
    assert!(WatchResponse::decode(&received[5..][..received[4].into()]).expect("a response").canceled);
}
