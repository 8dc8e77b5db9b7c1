//! Differential tests that send the same requests to mökv and a real etcd, and compare the responses.
//!
//! The tests require `etcd` (`apt-get install etcd-server`) and are ignored by default. Run them with:
//!
//!     MOKV_ETCD_CALLS=100000 cargo test --workspace --test processes -- --ignored etcd::
//!
//! The comparison ignores server IDs, remaining TTLs and unspecified ordering. A failure prints its seed, which can be
//! replayed with `MOKV_ETCD_SEED`.

#![allow(clippy::disallowed_methods)]

mod calls;
mod json;
mod sides;

use std::time::Duration;

use mokv_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use mokv_proto::etcd::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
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
        let everything =
            RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..Default::default() };
        let call = Call::Range(everything);
        assert_eq!(ours.answer(&call).await, theirs.answer(&call).await, "seed {seed}, revision {revision}");
    }
    let (our, their) =
        (events(&mut ours, compacted + 1, newest).await, events(&mut theirs, compacted + 1, newest).await);
    assert!(!our.is_empty());
    for (number, (our, their)) in our.iter().zip(&their).enumerate() {
        assert_eq!(our, their, "seed {seed}, event {number}");
    }
    assert_eq!(our.len(), their.len());
}

/// Collects all watch events from revision `from` through revision `to`.
async fn events(side: &mut Side, from: i64, to: i64) -> Vec<Event> {
    let create = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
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
