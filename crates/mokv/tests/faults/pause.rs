//! Tests a leader that is suspended with SIGSTOP while the other nodes elect a new leader.

use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::{Cluster, eventually};
use crate::history::{Op, Outcome};
use crate::load::{Load, Reach};
use crate::tools::say;

/// Duration for which the leader is suspended: three times `election-timeout-max`.
const PAUSE: Duration = Duration::from_millis(3 * 1200);

/// When a suspended leader resumes, it still considers itself the leader. It must not serve stale data to the requests
/// that queued up during the pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_serves_no_stale_reads() {
    let cluster = Cluster::start(&[]).await;
    // Pin each client to one node, so that any stale reads from the paused leader show up in the history.
    let load = Load::start(&cluster, Reach::One);
    load.progress(200).await;
    let (leader, term) = cluster.leader_and_term().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    let key = "paused";
    cluster.nodes[leader].client().set(key, "old").await.expect("set");

    cluster.nodes[leader].signal(Signal::STOP);
    let paused = load.now();
    // Send a read and a write that will queue up in the suspended leader's socket.
    let (read, write) = {
        let client = cluster.nodes[leader].client().clone();
        let writer = client.clone();
        let read = tokio::spawn(async move { client.get(key).await });
        (read, tokio::spawn(async move { writer.set("queued", "once").await }))
    };
    let successor = cluster.leader_of(&others).await;
    eventually("the others write", async || cluster.nodes[successor].client().set(key, "new").await).await;
    tokio::time::sleep(PAUSE.saturating_sub(load.now() - paused)).await;
    cluster.nodes[leader].signal(Signal::CONT);

    // The queued read was processed after the new value was written, so it must either fail or return the new value.
    if let Ok(found) = read.await.expect("read") {
        assert_eq!(&found.expect("the key should exist").value[..], b"new", "the paused leader returned a stale value");
    }
    let queued = write.await.expect("write");
    // Reads sent to the old leader after it resumes must either fail or return the new value.
    for _ in 0..100 {
        if let Ok(found) = cluster.nodes[leader].client().get(key).await {
            assert_eq!(&found.expect("the key should exist").value[..], b"new");
        }
    }
    load.progress(200).await;
    let (_, now) = cluster.leader_and_term().await;
    assert!(now > term, "no new leader was elected during the pause");
    let mut history = load.stop().await;
    let unknown = |call: &&crate::history::Call| matches!(&call.op, Op::Set { outcome: Outcome::Unknown(_), .. });
    let lost = history.calls.iter().filter(unknown).count();
    history.calls.retain(|call| call.key != key);
    for (key, value) in [(key, "new"), ("queued", "once")] {
        let found = cluster.client(0).get(key).await.expect("get");
        match &queued {
            Err(mokv_client::Error::OutcomeUnknown(_)) if key == "queued" => {}
            Err(_) if key == "queued" => assert!(found.is_none(), "a refused write took effect"),
            _ => assert_eq!(&found.expect("the key should exist").value[..], value.as_bytes()),
        }
    }
    for key in [key, "queued"] {
        cluster.client(0).delete(key).await.expect("delete");
    }
    let counts = cluster.judge(&history).await;
    say(format_args!("leader paused for {PAUSE:?}: {counts:?}, {lost} unknown; the queued write: {queued:?}"));
}
