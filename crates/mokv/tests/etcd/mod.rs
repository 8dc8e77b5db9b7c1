//! Differential tests that send the same requests to mökv and a real etcd, and compare the responses.
//!
//! The tests require `etcd` and `etcdctl` (`apt-get install etcd-server etcd-client`) and are ignored by default. Run
//! them with:
//!
//!     MOKV_ETCD_CALLS=100000 cargo test --workspace --test processes -- --ignored etcd::
//!
//! The comparison ignores server IDs, remaining TTLs and unspecified ordering. A failure prints its seed, which can be
//! replayed with `MOKV_ETCD_SEED`.

#![allow(clippy::disallowed_methods)]

mod calls;
mod json;
mod sides;
mod snapshot;

use std::time::Duration;

use bytes::Bytes;
use mokv_proto::etcd::etcdserverpb::request_op::Request;
use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use mokv_proto::etcd::mvccpb::Event;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tokio_stream::StreamExt;

use crate::etcd::calls::{Call, Generator};
use crate::etcd::sides::Side;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Number of random past revisions at which all keys are compared at the end of the test.
const REVISIONS_READ: usize = 200;

#[tokio::test]
#[ignore = "needs etcd on the PATH"]
async fn grpc_responses_match_etcd() {
    let seed = setting("MOKV_ETCD_SEED", 1);
    let (mut ours, mut theirs) = (Side::mokv().await, Side::etcd().await);
    let mut generator = Generator::new(seed);
    for number in 0..setting("MOKV_ETCD_CALLS", 5_000) {
        let call = generator.next();
        let (our, their) = (ours.answer(&call).await, theirs.answer(&call).await);
        assert_eq!(our, their, "seed {seed}, call {number}: {call:?}");
        generator.learn(&their);
    }

    let (compacted, newest) = (generator.compacted, generator.revision);
    let mut random = SmallRng::seed_from_u64(seed);
    for _ in 0..REVISIONS_READ {
        let revision = random.random_range(compacted.max(1)..=newest);
        let call = Call::Range(RangeRequest { revision, ..everything() });
        assert_eq!(ours.answer(&call).await, theirs.answer(&call).await, "seed {seed}, revision {revision}");
    }
    let (our, their) = (
        events(&mut ours, &everything(), compacted + 1, newest).await,
        events(&mut theirs, &everything(), compacted + 1, newest).await,
    );
    assert!(!our.is_empty());
    for (number, (our, their)) in our.iter().zip(&their).enumerate() {
        assert_eq!(our, their, "seed {seed}, event {number}");
    }
    assert_eq!(our.len(), their.len());
}

fn everything() -> RangeRequest {
    RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() }
}

/// Uses enough keys to split the store's pages, and enough changes to fill several groups of the history's segments.
#[tokio::test]
#[ignore = "needs etcd on the PATH"]
async fn counts_old_reads_and_resumed_watches_of_many_keys_match_etcd() {
    const KEYS: usize = 5000;
    let seed = setting("MOKV_ETCD_SEED", 1);
    let (mut ours, mut theirs, mut random) = (Side::mokv().await, Side::etcd().await, SmallRng::seed_from_u64(seed));
    let key = |number: usize| Bytes::from(format!("{number:05}"));
    let puts = |keys: std::ops::Range<usize>, value: usize| {
        let put =
            |number| Request::RequestPut(PutRequest { key: key(number), value: key(value), ..Default::default() });
        let success = keys.map(|number| RequestOp { request: Some(put(number)) }).collect();
        Call::Txn(TxnRequest { success, ..Default::default() })
    };
    let mut newest = 1;
    for number in 0..setting("MOKV_ETCD_CALLS", 5_000) as usize / 2 {
        let first = random.random_range(0..KEYS);
        let end = first + random.random_range(1..100);
        let revision = if random.random_bool(0.2) { 0 } else { random.random_range(1..=newest) };
        let rest = RangeRequest { key: key(first), range_end: vec![0].into(), revision, ..Default::default() };
        let call = match random.random_range(0..10) {
            0..3 => puts(first..end, number),
            3 => Call::Delete(DeleteRangeRequest { key: key(first), range_end: key(end), prev_kv: false }),
            4..6 => Call::Range(RangeRequest { limit: random.random_range(1..600), ..rest }),
            6 => Call::Range(RangeRequest { count_only: true, ..rest }),
            7 => Call::Range(RangeRequest { range_end: Bytes::new(), ..rest }),
            _ => {
                // End with a change in the watched range, so that both watches get a final event.
                let (last, watched) =
                    (puts(first..first + 1, number), RangeRequest { range_end: key(first + 3), ..rest });
                assert_eq!(ours.answer(&last).await, theirs.answer(&last).await);
                newest += 1;
                let (from, to) = (revision.max(1), newest);
                let (our, their) =
                    (events(&mut ours, &watched, from, to).await, events(&mut theirs, &watched, from, to).await);
                assert_eq!(our, their, "seed {seed}, call {number}: {watched:?}");
                continue;
            }
        };
        let (our, their) = (ours.answer(&call).await, theirs.answer(&call).await);
        assert_eq!(our, their, "seed {seed}, call {number}: {call:?}");
        newest = their.revision().unwrap_or(newest);
    }
}

/// Collects the watch events of `keys` from revision `from` through revision `to`.
async fn events(side: &mut Side, keys: &RangeRequest, from: i64, to: i64) -> Vec<Event> {
    let create = WatchCreateRequest {
        key: keys.key.clone(),
        range_end: keys.range_end.clone(),
        start_revision: from,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(create).chain(tokio_stream::pending());
    let mut answers = side.watch.watch(requests).await.expect("a watch").into_inner();
    let mut events: Vec<Event> = Vec::new();
    while events.last().is_none_or(|event| event.kv.as_ref().expect("a pair").mod_revision < to) {
        let answer = timeout(Duration::from_secs(20), answers.next()).await.expect("more events");
        let answer = answer.expect("no end").expect("no error");
        assert!(!answer.canceled, "{answer:?}");
        events.extend(answer.events);
    }
    events
}

#[tokio::test]
#[ignore = "needs etcd on the PATH"]
async fn json_responses_match_etcd() {
    let seed = setting("MOKV_ETCD_SEED", 2);
    let (ours, theirs) = (Side::mokv().await, Side::etcd().await);
    let (mut our_pages, mut their_pages) = (ours.pages().await, theirs.pages().await);
    let mut generator = Generator::new(seed);
    for number in 0..setting("MOKV_ETCD_CALLS", 5_000) / 10 {
        let call = generator.next();
        let (our, their) = (our_pages.answer(&call).await, their_pages.answer(&call).await);
        assert_eq!(our, their, "seed {seed}, call {number}: {call:?}");
        generator.learn_json(&their);
    }
}
