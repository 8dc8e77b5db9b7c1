//! Checks that `mokv doctor` diagnoses real, injected faults.

use std::fs::{self, File};
use std::time::{SystemTime, UNIX_EPOCH};

use mokv_client::Error;
use mokv_client::messages::Finding;
use mokv_tls::NODE_NAME;
use mokv_tls::create::{Authority, Created};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::faults::cluster::{Cluster, SMALL_FILES};
use crate::faults::full::fill;
use crate::faults::image::{self, Image};
use crate::faults::load::{Load, Reach};
use crate::faults::network::{self, Network};
use crate::faults::node::{Machine, Node};
use crate::faults::strace::Strace;
use crate::faults::tools::{Tool, faketime_library, has, say};
use crate::support::wait::eventually;

/// Waits until the node reports a finding of the given kind whose summary contains `words`.
async fn found(asked: &Node, kind: &str, words: &str) -> Finding {
    let finding = eventually("doctor says what is wrong", async || {
        let findings = asked.client().diagnose().await.map_err(|error| error.to_string())?.findings;
        let summaries = findings.iter().map(|finding| format!("{}: {}", finding.kind, finding.summary));
        let summaries = summaries.collect::<Vec<_>>().join("; ");
        let wanted = |finding: &Finding| finding.kind == kind && finding.summary.contains(words);
        findings.into_iter().find(wanted).ok_or(summaries)
    })
    .await;
    say(format_args!("doctor: {}: {}", finding.kind, finding.summary));
    finding
}

/// Returns whether `findings` are those of a healthy cluster. The nodes use the test machine's disk, so they are right
/// to warn if that disk is nearly full.
fn are_healthy(findings: &[Finding]) -> bool {
    let disk = rustix::fs::statvfs(std::env::temp_dir()).expect("a disk");
    // Doctor warns at a tenth. Other programs may have freed some space since it looked.
    let is_nearly_full = disk.f_bavail < disk.f_blocks / 8;
    findings.iter().all(|finding| is_nearly_full && finding.kind == "disk_nearly_full")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_explains_an_election_and_a_lost_majority() {
    let mut cluster = Cluster::start(&[]).await;
    eventually("a healthy cluster has no findings", async || match cluster.nodes[0].client().diagnose().await {
        Ok(answer) if are_healthy(&answer.findings) && answer.tolerates == 1 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    let first = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != first).collect();
    cluster.nodes[first].signal(Signal::STOP);
    let next = cluster.leader_of(&others).await;
    let silent = found(&cluster.nodes[next], "silent_node", &cluster.nodes[first].name).await;
    assert_eq!(silent.nodes, [cluster.nodes[first].name.as_str()]);
    found(&cluster.nodes[next], "no_redundancy", "writes stop").await;
    cluster.nodes[first].signal(Signal::CONT);
    let why = format!("on {}, the process stalled", cluster.nodes[first].name);
    found(&cluster.nodes[next], "election", &why).await;

    let last = others.into_iter().find(|index| *index != next).expect("three");
    cluster.nodes[first].kill();
    cluster.nodes[next].kill();
    let lost = found(&cluster.nodes[last], "no_leader", "1 of 3 voters answer").await;
    for index in [first, next] {
        assert!(lost.summary.contains(&cluster.nodes[index].name), "{}", lost.summary);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_warns_before_the_quota_is_reached() {
    let cluster = Cluster::start(&[("memory-quota", "1MiB")]).await;
    let client = cluster.client(0);
    let value = vec![b'v'; 8 << 10];
    let (mut warned, mut count) = (false, 0);
    loop {
        match client.set(format!("key-{count}"), value.clone()).await {
            Ok(_) => count += 1,
            Err(Error::QuotaExceeded(_)) => break,
            Err(error) => panic!("{error}"),
        }
        let findings = client.diagnose().await.expect("findings").findings;
        warned |= findings.iter().any(|finding| finding.kind == "quota_nearly_reached");
    }
    assert!(warned, "refused after {count} writes without a warning");
    found(&cluster.nodes[0], "no_space", "refuses writes").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_sees_two_clusters_in_one_gossip() {
    let dir = TempDir::new().expect("directory");
    let places = ["one", "other"].map(|name| Machine::local(dir.path().join(name)));
    let gossip = format!("127.0.0.1:{}", places[0].ports[1]);
    let node = |place: &Machine, settings| {
        let name = place.data_dir.file_name().expect("a name").to_string_lossy().into_owned();
        Node::new(name, place.clone(), settings, dir.path())
    };
    // Bootstrap each node separately and write a key to it. Without data, one cluster would simply join the other.
    for place in &places {
        let mut alone = node(place, &[]);
        alone.start(true);
        eventually("it stores something", async || alone.client().set("key", "value").await).await;
        alone.kill();
    }
    let settings = [("retry-join", gossip.as_str())];
    let mut nodes = places.each_ref().map(|place| node(place, &settings));
    nodes.iter_mut().for_each(|node| node.start(false));
    for node in &nodes {
        found(node, "warning", "two clusters share one gossip").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_warns_before_a_certificate_expires() {
    const DAY: u64 = 86_400;
    let dir = TempDir::new().expect("directory");
    // Backdate the 365-day certificate by 360 days, so that it is about to expire.
    let made = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs() - 360 * DAY;
    let ca = Created::authority("test", made).expect("an authority");
    let authority = Authority::read(&ca.cert, &ca.key).expect("an authority");
    let node = authority.node("node", &[], NODE_NAME, made).expect("a certificate");
    let tls = dir.path().join("tls");
    fs::create_dir(&tls).expect("directory");
    for (name, text) in [("ca.crt", &ca.cert), ("tls.crt", &node.cert), ("tls.key", &node.key)] {
        fs::write(tls.join(name), text).expect("file");
    }
    let tls = tls.to_string_lossy();
    let settings = [("tls-dir", &*tls), ("tls-mode", "prefer")];
    let mut node = Node::new("node".into(), Machine::local(dir.path().join("data")), &settings, dir.path());
    node.start(true);
    found(&node, "certificate", "expires in 4 days").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace"]
async fn doctor_names_a_slow_disk() {
    if !has("doctor_names_a_slow_disk", &[Tool::Strace]) {
        return;
    }
    let cluster = Cluster::start(&[]).await;
    let slow = (cluster.leader().await + 1) % 3;
    let strace = Strace::inject(&cluster.nodes[slow], "fdatasync:delay_enter=150000").await;
    let load = Load::start(&cluster, Reach::All);
    found(&cluster.nodes[0], "slow_disk", &cluster.nodes[slow].name).await;
    drop(strace);
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and loop devices"]
async fn doctor_warns_before_a_disk_is_full() {
    if !has("doctor_warns_before_a_disk_is_full", &image::TOOLS) {
        return;
    }
    const SIZE: u64 = 256;
    let disks = TempDir::new().expect("directory");
    let image = Image::new(disks.path(), "disk", SIZE);
    let dir = TempDir::new().expect("directory");
    let mut node = Node::new("node".into(), image.place(), &SMALL_FILES, dir.path());
    node.start(true);
    eventually("it serves", async || node.reads().await).await;
    let disk = rustix::fs::statvfs(image.path("")).expect("a disk");
    let nearly_all = disk.f_bavail * disk.f_frsize - disk.f_blocks * disk.f_frsize / 14;
    let file = File::create(image.path("nearly-all")).expect("file");
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, nearly_all).expect("room");
    found(&node, "disk_nearly_full", "% full").await;
    fill(&image);
    // Keep writing until the log's preallocated space is used up.
    let value = vec![b'v'; 32 << 10];
    eventually("writes are refused", async || match node.client().set("key", value.clone()).await {
        Err(Error::DiskFull(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    found(&node, "no_space", "refuses writes").await;
    node.kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs libfaketime"]
async fn doctor_names_a_clock_that_is_wrong() {
    if !has("doctor_names_a_clock_that_is_wrong", &[Tool::Faketime]) {
        return;
    }
    let library = faketime_library().expect("it was there").display().to_string();
    let cluster = Cluster::start_with(&[], |place| {
        if place.data_dir.ends_with("node-2") {
            let pairs = [("LD_PRELOAD", &*library), ("FAKETIME", "+1m"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
            place.env = pairs.map(|(variable, value)| (variable.to_owned(), value.to_owned())).to_vec();
        }
    })
    .await;
    for node in &cluster.nodes {
        found(node, "clock", "The clock of node-2 is").await;
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn doctor_reports_broken_links() {
    if !has("doctor_reports_broken_links", &network::TOOLS) {
        return;
    }
    let network = Network::new(3);
    network.run(async || {
        let dir = TempDir::new().expect("directory");
        let places = network.places(dir.path());
        let cluster = Cluster::start_in(dir, places, &[]).await;
        let leader = cluster.leader().await;
        let (one, other) = ((leader + 1) % 3, (leader + 2) % 3);
        network.cut(one, other);
        let words = format!("{} cannot reach {}", cluster.nodes[one].name, cluster.nodes[other].name);
        found(&cluster.nodes[leader], "unreachable", &words).await;
        network.heal();
        // These nodes have no TLS, and their addresses are beyond loopback.
        let is_only_insecure = |(last, rest): (&Finding, &[Finding])| last.kind == "insecure" && are_healthy(rest);
        eventually("nothing else is left to say", async || match cluster.nodes[leader].client().diagnose().await {
            Ok(answer) if answer.findings.split_last().is_some_and(is_only_insecure) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    });
}
