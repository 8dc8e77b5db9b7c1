//! End-to-end tests against three-node clusters started by `mokv dev`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::net::TcpStream;

use rustix::process::Signal;
use serde_json::Value;

use crate::cli::{Ended, mokv, run_with_stdin, wait_until};
use crate::support::child::{child_of, runs};
use crate::support::dev::{Dev, PORTS_EACH, cluster_ports, directory};
use crate::support::ports::is_free;

#[test]
fn a_cluster_survives_a_killed_leader_and_a_restart() {
    let dir = directory();
    let port = cluster_ports();
    let dev = Dev::start(dir.path(), port);

    let set = dev.ask(dev.address(0), &["set", "greeting", "hello"]);
    assert_eq!((set.code, set.out.as_str()), (0, "OK\n"), "{}", set.err);
    for node in 0..3 {
        let get = dev.ask(dev.address(node), &["get", "greeting"]);
        assert_eq!((get.code, get.out.as_str()), (0, "hello"), "node-{node}: {}", get.err);
    }

    let leader = dev.leader();
    dev.kill_node(leader);
    let endpoints = dev.endpoints();
    wait_until("a write after the leader's death", || dev.ask(&endpoints, &["set", "after", "death"]).code == 0);
    dev.wait_until_whole();
    assert_eq!(dev.ask(dev.address(leader), &["get", "after"]).out, "death");

    dev.stop(Signal::INT);
    let dev = Dev::start(dir.path(), port);
    assert_eq!(dev.ask(dev.address(1), &["get", "greeting"]).out, "hello");
    dev.stop(Signal::TERM);
}

#[test]
fn basic_commands_work() {
    let dir = directory();
    let dev = Dev::start(dir.path(), cluster_ports());
    let all = dev.endpoints();
    let ask = |args: &[&str]| dev.ask(&all, args);

    let missing = ask(&["get", "nothing"]);
    assert_eq!(
        (missing.code, missing.out.as_str(), missing.err.as_str()),
        (3, "", "error: no value for key: nothing\n")
    );
    let empty = ask(&["set", "", "x"]);
    assert_eq!(empty.code, 1, "{}", empty.err);

    let file = dir.path().join("value");
    fs::write(&file, "from a file").expect("file");
    assert_eq!(ask(&["set", "b", &format!("@{}", file.display())]).code, 0);
    let piped = ["set", "a", "-", "-o", "json", "--endpoints", &all];
    let set: Value = serde_json::from_str(&run_with_stdin(&piped, b"\xff\0").out).expect("JSON");
    let revision = set["revision"].as_u64().expect("a revision");
    assert_eq!(set["version"], 1);

    let local = ask(&["get", "b", "--local", "--min-revision", &revision.to_string()]);
    assert_eq!(local.out, "from a file", "{}", local.err);
    let late = ask(&["get", "b", "--local", "--min-revision", "999999", "--timeout", "200ms"]);
    assert_eq!(late.code, 4, "{}", late.err);
    let found: Value = serde_json::from_str(&ask(&["get", "a", "-o", "json"]).out).expect("JSON");
    assert_eq!((&found["value_base64"], &found["mod_revision"]), (&Value::from("/wA="), &Value::from(revision)));

    assert_eq!(ask(&["list", "--keys-only"]).out, "a\nb\n");
    assert_eq!(ask(&["list", "b"]).out, "b\tfrom a file\n");
    assert_eq!(ask(&["list", "--start", "a", "--limit", "1", "--keys-only", "--local"]).out, "a\n");
    assert_eq!(ask(&["list", "-o", "json", "--keys-only", "--end", "b"]).out, "{\"key\":\"a\"}\n");
    assert!(ask(&["list", "-o", "table"]).out.starts_with("KEY  VALUE"));

    assert_eq!(ask(&["delete", "a"]).out, "deleted\n");
    let again = ask(&["delete", "a"]);
    assert_eq!((again.code, again.out.as_str()), (0, "there was no such key\n"));

    assert_eq!(ask(&["member", "list", "-o", "plain"]).out.lines().count(), 3);
    let unknown = ask(&["member", "remove", "node-9", "--yes"]);
    assert_eq!(unknown.code, 3, "{}", unknown.err);
    let target = if dev.leader() == 1 { "node-2" } else { "node-1" };
    let transfer = ask(&["member", "transfer-leader", target]);
    assert_eq!((transfer.code, transfer.out), (0, format!("{target} leads\n")), "{}", transfer.err);
    // Poll, because the queried node may not know about the new leader yet.
    wait_until("all nodes have their roles", || {
        let nodes: Value = serde_json::from_str(&ask(&["member", "list", "-o", "json"]).out).expect("JSON");
        let nodes = nodes.as_array().expect("nodes");
        let leaders = nodes.iter().filter(|node| node["is_leader"] == true).count();
        let live_voters = nodes.iter().filter(|node| node["role"] == "voter" && node["gossip"] == "alive").count();
        (nodes.len(), live_voters, leaders) == (3, 3, 1)
    });
    assert_eq!(ask(&["leave", "--node", "node-9", "--yes"]).code, 3);
    let endpoints = dev.endpoints();
    assert_eq!(dev.ask(&endpoints, &["leave", "--yes"]).code, 2, "--node should be required with several endpoints");
    assert_eq!(ask(&["member", "remove", "node-0", "--yes"]).code, 0);
    // Query a remaining member, because the removed node may never learn of its removal.
    wait_until("a member knows that it is gone", || {
        let members = dev.ask(dev.address(1), &["member", "list", "-o", "json"]);
        let members: Value = serde_json::from_str(&members.out).expect("JSON");
        members.as_array().expect("members").len() == 2
    });
    dev.stop(Signal::TERM);
}

#[test]
fn import_survives_node_failures() {
    let dir = directory();
    let dev = Dev::start(dir.path(), cluster_ports());
    let file = |name: &str| dir.path().join(name).to_str().expect("UTF-8").to_owned();
    let (input, acks, output) = (file("in.jsonl"), file("acks"), file("out.jsonl"));
    let mut lines = String::new();
    let mut expected = BTreeMap::new();
    for n in 0..10_000 {
        // Every second line reuses a key, to check that the last write wins.
        let key = if n % 2 == 0 { format!("key-{n}") } else { format!("often-{}", n % 7) };
        writeln!(lines, "{{\"key\":\"{key}\",\"value\":\"{n}\"}}").expect("text");
        expected.insert(key, n.to_string());
    }
    fs::write(&input, lines).expect("file");

    let args = ["import", &input, "--ack-log", &acks, "--endpoints", &dev.endpoints()];
    let import = mokv(&args).spawn().expect("mokv");
    let acknowledged = || fs::read_to_string(&acks).map_or(0, |keys| keys.lines().count());
    wait_until("the import is under way", || acknowledged() >= 1_000);
    dev.kill_node(dev.leader());
    let ended: Ended = import.wait_with_output().expect("mokv").into();
    assert_eq!(ended.code, 0, "{}", ended.err);
    assert!(ended.err.starts_with("imported 10000 pairs in "), "{}", ended.err);
    assert_eq!(acknowledged(), 10_000);

    // Acknowledged writes must survive killing all nodes.
    for node in 0..3 {
        wait_until("the node runs", || TcpStream::connect(dev.address(node)).is_ok());
        dev.kill_node(node);
    }
    dev.wait_until_whole();
    let export = dev.ask(&dev.endpoints(), &["export", &output]);
    assert_eq!(export.code, 0, "{}", export.err);
    let pairs = fs::read_to_string(&output).expect("file");
    let pairs: BTreeMap<String, String> = pairs.lines().map(pair).collect();
    assert_eq!(pairs, expected);
    let again = dev.ask(&dev.endpoints(), &["import", &output]);
    assert_eq!(again.code, 0, "{}", again.err);
}

fn pair(line: &str) -> (String, String) {
    let pair: Value = serde_json::from_str(line).expect("JSON");
    (pair["key"].as_str().expect("a key").to_owned(), pair["value"].as_str().expect("a value").to_owned())
}

#[test]
fn nodes_exit_when_dev_is_killed() {
    let dir = directory();
    let port = cluster_ports();
    let mut dev = Dev::start(dir.path(), port);
    assert_eq!(dev.ask(dev.address(0), &["set", "a", "1"]).code, 0);
    let pids = [0, 1, 2].map(|node| child_of(dev.child.id(), &format!("node-{node}")).as_raw_nonzero().to_string());
    dev.child.kill().expect("a signal");
    wait_until("the nodes have exited", || !pids.iter().any(|pid| runs(pid)));

    // A new `mokv dev` must be able to reuse the ports and data of the killed cluster.
    wait_until("the ports are free", || (port..port + 2 * PORTS_EACH).all(is_free));
    let dev = Dev::start(dir.path(), port);
    assert_eq!(dev.ask(dev.address(2), &["get", "a"]).out, "1");
}
