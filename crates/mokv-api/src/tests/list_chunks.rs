//! Tests how a list of many chunks reads and releases its view.

use std::time::Duration;

use futures_util::TryStreamExt;
use mokv_node::{HeldView, STALL_MAX};
use mokv_proto::api::GetResponse;
use mokv_store::{ClusterTime, KeyRange, Position, Store, command};

use super::{Running, Setup, reason};
use crate::call::outgoing::Responses;
use crate::kv::list::{Query, pairs};

/// Starts a list of a store that has enough keys for many chunks. Its view is on a node that is otherwise unused.
fn list_of_many(server: &Running, query: Query) -> (Store, Responses<GetResponse>) {
    let store = Store::new();
    let commands: Vec<_> = (0..5000).map(|n| command::set(format!("key-{n:05}"), "v")).collect();
    store.apply(Position { term: 1, index: 1 }, ClusterTime::default(), &commands).expect("apply");
    let view = HeldView::new(server.node.clone(), store.view(0).expect("the present"), None);
    (store, pairs(view, query, |_| Duration::ZERO))
}

fn query(limit: u64, reverse: bool) -> Query {
    Query { range: KeyRange::all(), limit, keys_only: false, reverse }
}

#[tokio::test]
async fn a_list_has_every_pair_up_to_its_limit() {
    let server = Running::start(Setup::leaderless()).await;
    for (limit, expected) in [(u64::MAX, 5000), (1, 1), (256, 256), (257, 257), (6000, 5000)] {
        for reverse in [false, true] {
            let (_, list) = list_of_many(&server, query(limit, reverse));
            let keys: Vec<_> = list.map_ok(|pair| pair.key).try_collect().await.expect("pairs");
            let numbers = (0..expected).map(|n| if reverse { 4999 - n } else { n });
            assert_eq!(keys, numbers.map(|n| format!("key-{n:05}")).collect::<Vec<_>>(), "{limit}");
        }
    }
}

#[tokio::test]
async fn slow_client_may_finish_but_a_stalled_one_is_aborted() {
    let server = Running::start(Setup::leaderless()).await;
    tokio::time::pause();
    let (store, mut list) = list_of_many(&server, query(u64::MAX, false));
    for _ in 0..1500 {
        list.try_next().await.expect("not aborted");
        tokio::time::sleep(STALL_MAX / 1000).await;
    }
    assert_eq!(store.stats().pins, 1);
    tokio::time::sleep(STALL_MAX * 2).await;
    assert_eq!(store.stats().pins, 0);
    assert_eq!(reason(list.try_collect::<Vec<_>>().await).1, "LIST_TOO_SLOW");
}
