//! The quota and the memory budget hold for many calls at once, and a refused write costs the others nothing.

use futures_util::future::join_all;
use mokv_node::NodeOptions;
use mokv_proto::api::SetRequest;
use mokv_proto::cluster::SetPrefixRequest;
use tokio::time::timeout;
use tonic::Code;

use super::calls;
use super::expected::{Caller, Outcome, State};
use super::states::Scene;
use crate::harness::{Cluster, PATIENCE};

const MIB: usize = 1 << 20;

/// Starts a node that keeps the versions of all keys, and has the key `big` with a value of 1 MiB.
async fn with_versions(options: fn(&mut NodeOptions)) -> Cluster {
    let cluster = Cluster::start_with(1, options).await;
    let rule = SetPrefixRequest { prefix: "b".into(), keep_versions: Some(100), ..SetPrefixRequest::default() };
    cluster.nodes[0].cluster().set_prefix(rule).await.expect("a rule");
    cluster.nodes[0].set("big", &"x".repeat(MIB)).await.expect("a write");
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn small_writes_in_flight_cannot_add_versions_past_the_quota() {
    let cluster = with_versions(|options| options.memory_quota = Some(80 * MIB as u64)).await;
    for key in 0..64 {
        cluster.nodes[0].set(&format!("a{key}"), &"x".repeat(MIB)).await.expect("a write");
    }
    // The values are older than the rule, so the first renewal of each key copies its value.
    let rule = SetPrefixRequest { prefix: "a".into(), keep_versions: Some(100), ..SetPrefixRequest::default() };
    cluster.nodes[0].cluster().set_prefix(rule).await.expect("a rule");
    let kv = &cluster.nodes[0].kv();
    let renew = |key| SetRequest { key: format!("a{key}"), keep_value: true, ttl_ms: 600_000, ..SetRequest::default() };
    let results = join_all((0..64).map(|key| async move { kv.clone().set(renew(key)).await })).await;
    let refused: Vec<Code> = results.into_iter().filter_map(Result::err).map(|status| status.code()).collect();
    // The values and the version of `big` take 66 MiB. The last writes may exceed the quota by 4 MiB.
    assert!((14..=18).contains(&(64 - refused.len())), "{} were refused", refused.len());
    assert!(refused.iter().all(|code| *code == Code::ResourceExhausted), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_of_a_long_history_do_not_block_each_other() {
    let cluster = with_versions(|options| options.account_bytes = 32 * MIB).await;
    for letter in ["a", "b", "c"] {
        cluster.nodes[0].set("big", &letter.repeat(MIB)).await.expect("a write");
    }
    let read = |_| async { calls::http(cluster.nodes[0].channel(), "GET", "/v1/history/big?values=1").await.0 };
    let outcomes = timeout(PATIENCE, join_all((0..6).map(read))).await.expect("no deadlock");
    assert_eq!(outcomes, [Outcome::Served; 6]);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_redis_writes_do_not_split_the_commits_of_the_others() {
    for state in [State::PrefixFull, State::AtQuota] {
        let mut scene = Scene::start(state).await;
        let mut redis = scene.redis(Caller::Root).await;
        assert_eq!(redis.replies("set app/old 1; set counter 100").await, ["+OK"; 2]);
        scene.enter_state().await;
        let applied = async || scene.node().status().await.expect("a status").applied_index;
        let before = applied().await;
        let writes: Vec<_> = (0..50).map(|number| format!("set app/{number} 1")).collect();
        let replies = redis.replies(&format!("{}; incr counter", writes.join("; "))).await;
        assert!(replies[..50].iter().all(|reply| reply.starts_with("-OOM")), "{state:?}: {replies:?}");
        assert_eq!(replies[50], ":101", "{state:?}");
        assert!(applied().await - before < 25, "{state:?}: each refusal took an entry of the log");

        let replies = redis.replies("del app/old other; set app/new 1").await;
        assert_eq!(replies[1], "+OK", "{state:?}: a delete makes room");
    }
}
