//! Tests a leader that is suspended with SIGSTOP while the other nodes elect a new leader.

use std::time::Duration;

use rustix::process::Signal;

use crate::faults::cluster::{Cluster, LEASES};
use crate::faults::load::{Load, Reach};
use crate::faults::tools::say;
use crate::support::wait::eventually;

/// Duration for which the leader is suspended: three times `election-timeout-max`.
const PAUSE: Duration = Duration::from_millis(3 * 1200);

/// When a suspended leader resumes, it still considers itself the leader. It must not serve stale data to the requests
/// that queued up during the pause.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_serves_no_stale_reads() {
    pause_leader(&[]).await;
}

/// The clock of a stopped process runs on, so its lease ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_serves_no_stale_lease_reads() {
    pause_leader(&LEASES).await;
}

async fn pause_leader(settings: &[(&str, &str)]) {
    let cluster = Cluster::start(settings).await;
    // Pin each client to one node, so that any stale reads from the paused leader show up in the history.
    let load = Load::start(&cluster, Reach::One);
    load.progress(200).await;
    let (leader, term) = cluster.leader_and_term().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    let (key, recorder) = ("paused", load.recorder());
    recorder.set(cluster.nodes[leader].client(), key, "old").await.expect("set");

    cluster.nodes[leader].signal(Signal::STOP);
    let paused = load.now();
    // Send a write that will queue up in the suspended leader's socket.
    let client = cluster.nodes[leader].client().clone();
    let write = {
        let (client, recorder) = (client.clone(), recorder.clone());
        tokio::spawn(async move { recorder.set(&client, "queued", "once").await })
    };
    let successor = cluster.leader_of(&others).await;
    eventually("the others write", async || recorder.set(cluster.nodes[successor].client(), key, "new").await).await;
    // Queue the read only now. An earlier read may return the old value, because SIGSTOP takes effect with a delay.
    let read = tokio::spawn(async move { client.get(key).await });
    tokio::time::sleep(PAUSE.saturating_sub(load.now() - paused)).await;
    cluster.nodes[leader].signal(Signal::CONT);

    // The queued read was sent after the new value was written, so it must either fail or return the new value.
    if let Ok(found) = read.await.expect("read") {
        assert!(
            found.expect("the key should exist").value.starts_with(b"new"),
            "the paused leader returned a stale value"
        );
    }
    let queued = write.await.expect("write");
    // Reads sent to the old leader after it resumes must either fail or return the new value.
    for _ in 0..100 {
        if let Ok(found) = cluster.nodes[leader].client().get(key).await {
            assert!(found.expect("the key should exist").value.starts_with(b"new"));
        }
    }
    load.progress(200).await;
    let (_, now) = cluster.leader_and_term().await;
    assert!(now > term, "no new leader was elected during the pause");
    let counts = cluster.judge(&load.stop().await).await;
    say(format_args!("leader paused for {PAUSE:?}: {counts:?}; the queued write: {queued:?}"));
}
