//! Checks that a node's identity comes from its data directory, not from its name or address.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};

use rustix::process::Signal;
use serde_json::Value;

use crate::cli::{Ended, free_ports, mokv, wait_until};
use crate::support::server::Server;

/// Returns the name of each cluster member and whether it is a voter.
pub(crate) fn members(server: &Server) -> Vec<(String, bool)> {
    let listed = server.ask(&["member", "list", "-o", "json"]);
    let listed: Value = serde_json::from_str(&listed.out).unwrap_or_default();
    let members = listed.as_array().into_iter().flatten();
    members.filter_map(|member| Some((member["name"].as_str()?.to_owned(), member["role"] == "voter"))).collect()
}

#[test]
fn hosts_with_same_hostname_form_one_cluster() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(9);
    let join = format!("127.0.0.1:{port}");
    let start = |node: u16| {
        let data_dir = dir.path().join(node.to_string());
        Server::start_named(None, port + 3 * node, &data_dir, &["--bootstrap-expect", "3", "--retry-join", &join], &[])
    };
    let nodes: Vec<Server> = (0..3).map(start).collect();
    wait_until("three voters have names of their own", || {
        let mut names = members(&nodes[0]);
        names.retain(|(_, is_voter)| *is_voter);
        names.dedup();
        names.len() == 3
    });
    let before = members(&nodes[0]);
    let mut nodes = nodes.into_iter();
    let restarted = nodes.next().expect("a node");
    restarted.stop();
    let restarted = start(0);
    wait_until("it is back", || restarted.is_ready());
    assert_eq!(members(&restarted), before, "with the name that it had");
    restarted.stop();
    nodes.for_each(Server::stop);
}

#[test]
fn new_node_with_duplicate_name_waits_and_reports_conflict() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(6);
    let join = format!("127.0.0.1:{port}");
    let serving = Server::start_at(port, &dir.path().join("a"), &["--bootstrap"], &[]);
    wait_until("it serves", || serving.ask(&["set", "k", "v"]).code == 0);
    let more = ["--bootstrap", "--retry-join", &join];
    let newcomer = Server::start_at(port + 3, &dir.path().join("b"), &more, &[]);
    wait_until("the newcomer knows why it waits", || {
        let readiness = newcomer.probe("/readyz");
        assert!(readiness.starts_with("HTTP/1.1 503 "), "{readiness}");
        readiness.contains(&format!("the name n is already used by the node with gossip address {join}"))
    });
    wait_until("the other one warns", || serving.probe("/readyz").contains("--node-name"));
    assert_eq!(serving.ask(&["get", "k"]).out, "v");
    newcomer.stop();
    serving.stop();
}

#[test]
fn misnamed_node_replaces_a_stopped_member_only_after_its_removal() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(12);
    let more = ["--bootstrap-expect", "3", "--retry-join", &format!("127.0.0.1:{port}")];
    let start = |name: &str, place: u16| {
        Server::start_named(Some(name), port + 3 * place, &dir.path().join(place.to_string()), &more, &[])
    };
    let (first, second, third) = (start("a", 0), start("b", 1), start("c", 2));
    wait_until("three nodes are ready", || [&first, &second, &third].into_iter().all(Server::is_ready));
    let misnamed = start("c", 3);
    wait_until("the new node stops gossip", || TcpStream::connect((Ipv4Addr::LOCALHOST, port + 9)).is_err());
    third.stop();
    wait_until("gossip reports the member as failed", || first.ask(&["member", "list"]).out.contains("failed"));
    assert!(!first.say(&["member", "list"]).contains(misnamed.endpoint()));
    assert!(misnamed.probe("/readyz").contains("the name c is already used"));
    first.say(&["member", "remove", "c", "--yes"]);
    wait_until("the new node is a member", || {
        first.ask(&["member", "list", "-o", "json"]).out.contains(misnamed.endpoint())
    });
    [first, second, misnamed].into_iter().for_each(Server::stop);
}

/// Simulates a rescheduled pod, or a machine that restarts with a new IP address.
#[test]
fn node_rejoins_immediately_at_new_address() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(12);
    let join = format!("127.0.0.1:{port},127.0.0.1:{}", port + 3);
    let more = ["--bootstrap-expect", "3", "--retry-join", &join];
    let start = |node: u16, place: u16| {
        let name = format!("n{node}");
        let data_dir = dir.path().join(&name);
        Server::start_named(Some(&name), port + 3 * place, &data_dir, &more, &[])
    };
    let (first, second, third) = (start(0, 0), start(1, 1), start(2, 2));
    wait_until("three nodes are ready", || [&first, &second, &third].into_iter().all(Server::is_ready));
    third.stop();
    let moved = start(2, 3);
    wait_until("the leader reaches it", || moved.is_ready());
    assert_eq!(first.ask(&["set", "k", "v"]).code, 0);
    let address = format!("127.0.0.1:{}", port + 10);
    wait_until("the others know where it is", || first.ask(&["member", "list", "-o", "json"]).out.contains(&address));
    assert_eq!(moved.ask(&["get", "k"]).out, "v");
    assert!(
        !fs::read_dir(dir.path().join("n2"))
            .expect("a directory")
            .any(|file| { file.expect("a file").file_name() == "left" })
    );
    [first, second, moved].into_iter().for_each(Server::stop);
}

/// Simulates a rolling restart of a StatefulSet, in which every pod gets a new address.
#[test]
fn rolling_address_change_fails_no_requests() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(18);
    let join: Vec<String> = (0..6).map(|place| format!("127.0.0.1:{}", port + 3 * place)).collect();
    let more = ["--bootstrap-expect", "3", "--retry-join", &join.join(",")];
    let start = |node: u16, place: u16| {
        let name = format!("n{node}");
        Server::start_named(Some(&name), port + 3 * place, &dir.path().join(&name), &more, &[])
    };
    let mut nodes: Vec<Server> = (0..3).map(|node| start(node, node)).collect();
    wait_until("three nodes are ready", || nodes.iter().all(Server::is_ready));
    // Give the client both the old and the new addresses, to mimic the stable DNS names of pods.
    let endpoints: Vec<String> = (0..6).map(|place| format!("127.0.0.1:{}", port + 3 * place + 1)).collect();
    let args = ["bench", "--check", "--clients", "8", "--duration", "10m", "-o", "json", "--endpoints"];
    let bench = mokv(&[&args[..], &[&endpoints.join(",")]].concat()).spawn().expect("mokv");
    for node in 0..3 {
        nodes.remove(0).stop();
        let moved = start(node, node + 3);
        wait_until("the moved node is ready", || moved.is_ready());
        nodes.push(moved);
    }
    bench.signal(Signal::TERM);
    let ended = Ended::from(bench.wait_with_output().expect("mokv"));
    assert_eq!(ended.code, 0, "{}", ended.err);
    let result: Value = serde_json::from_str(&ended.out).expect("JSON");
    assert_eq!((&result["failed"], &result["checked"]), (&Value::from(0), &Value::from(true)), "{}", ended.out);
    nodes.into_iter().for_each(Server::stop);
}
