//! Checks that an import completes without data loss when the leader is killed.
//!
//! Set `CRASH_TEST_LINES=FILE` to use the lines of your own file (e.g. a dictionary) as keys.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::faults::cluster::Cluster;
use crate::support::command::mokv;

/// Number of keys to generate if `CRASH_TEST_LINES` is not set.
const LINES: usize = 20_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_outlives_the_leader_and_loses_nothing() {
    let mut cluster = Cluster::start(&[]).await;
    let lines = lines();
    let (data, acks) = (cluster.dir.path().join("data.jsonl"), cluster.dir.path().join("acks"));
    let mut file = std::io::BufWriter::new(std::fs::File::create(&data).expect("data"));
    for (number, line) in lines.iter().enumerate() {
        let pair = serde_json::json!({"key": line, "value": format!("line {number}")});
        writeln!(file, "{pair}").expect("write");
    }
    file.flush().expect("write");
    drop(file);

    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.addr()).collect();
    let mut import = mokv(&["import", "--endpoints", &endpoints.join(","), "--ack-log"])
        .args([&acks, &data])
        .stdout(Stdio::null())
        .stderr(Stdio::inherit())
        .spawn()
        .expect("import");

    let acknowledged = || std::fs::read(&acks).map_or(0, |log| log.iter().filter(|byte| **byte == b'\n').count());
    let deadline = Instant::now() + Duration::from_secs(300);
    while acknowledged() < lines.len() / 2 {
        assert!(Instant::now() < deadline, "half of the import took too long");
        assert!(import.try_wait().expect("wait").is_none(), "the import ended early");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    let status = tokio::task::spawn_blocking(move || import.wait()).await.expect("join").expect("wait");
    assert!(status.success(), "the import failed: {status}");
    cluster.nodes[leader].start(false);
    cluster.serving().await;

    let acknowledged: BTreeSet<String> =
        BufReader::new(std::fs::File::open(&acks).expect("acks")).lines().map(|line| line.expect("line")).collect();
    assert_eq!(acknowledged.len(), lines.len(), "every line was acknowledged");
    let keys: BTreeSet<String> = cluster.settled().await.into_iter().map(|pair| pair.key).collect();
    let missing: Vec<&String> = acknowledged.difference(&keys).take(5).collect();
    assert!(missing.is_empty(), "the nodes lack {missing:?}");
    assert_eq!(keys.len(), lines.len());
}

/// Returns the keys to import: the unique lines of the `CRASH_TEST_LINES` file if set, otherwise generated keys.
fn lines() -> BTreeSet<String> {
    match std::env::var_os("CRASH_TEST_LINES") {
        Some(path) => {
            let file = BufReader::new(std::fs::File::open(&path).expect("CRASH_TEST_LINES"));
            file.lines().map(|line| line.expect("text")).filter(|line| !line.is_empty()).collect()
        }
        None => (0..LINES).map(|n| format!("line/{n:06}")).collect(),
    }
}
