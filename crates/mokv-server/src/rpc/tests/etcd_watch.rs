//! Tests the order of responses on a stream of etcd's watches, which etcd's clients rely on.

use futures_util::stream;
use mokv_proto::etcd::etcdserverpb::kv_client::KvClient;
use mokv_proto::etcd::etcdserverpb::watch_client::WatchClient;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tonic::Streaming;

use super::{Running, Setup};
use crate::store::command::{self, Group};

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
