//! Tests what clients see while a node is short of memory.

use mokv_node::Freshness;
use mokv_proto::api;
use tonic::Code;

use super::{Running, Setup, get, set};

#[tokio::test]
async fn an_unloaded_store_fails_reads_instead_of_finding_nothing() {
    let server = Running::start(Setup::default()).await;
    server.fill([("key", "value")]).await;
    let (gate, mut kv) = (server.gate(), server.kv().await);
    let fresh = gate.fresh(Freshness::LINEARIZABLE).await.expect("a read index");
    server.node.store().unload();
    assert!(gate.pin(fresh).get(b"key").is_err() && gate.key_count(fresh, vec![mokv_store::KeyRange::all()]).is_none());
    let counted = kv.count(api::CountRequest::default()).await;
    for failed in [kv.get(get("key")).await.expect_err("no records"), counted.expect_err("no records")] {
        assert!(failed.code() == Code::Unavailable && failed.message().contains("loading a snapshot"), "{failed}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_process_over_its_budget_reports_it_and_rejects_only_growing_writes() {
    let server = Running::start(Setup { memory_budget: Some(1), ..Setup::default() }).await;
    // An empty store always takes its first write.
    server.fill([("first", "value")]).await;
    let is_reported = |server: &Running| {
        server.node.status().problems.iter().any(|problem| problem.text.contains("exceeds its memory-budget"))
    };
    server.until("the problem", is_reported).await;
    let mut kv = server.kv().await;
    let rejected = kv.set(set("key", "value")).await.expect_err("no memory");
    assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected}");
    kv.delete(super::messages::delete("first")).await.expect("a delete");
}
