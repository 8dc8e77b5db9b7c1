//! Tests for client commands when nodes are unreachable.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;

use crate::cli::tls::Certs;
use crate::cli::{Ended, free_ports, mokv, run_with_stdin, wait_until};
use crate::support::server::Server;

/// Simulates `kubectl port-forward`, where a node is reachable through the endpoint but not at its advertised address.
#[test]
fn status_shows_a_node_that_only_the_endpoint_reaches() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(3);
    let advertised = format!("127.0.0.1:{}", free_ports(1));
    let more = ["--bootstrap", "--advertise-addr", &advertised];
    let server = Server::start_at(port, &dir.path().join("data"), &more, &[]);
    wait_until("it serves", || server.ask(&["set", "k", "v"]).code == 0);
    let status = server.ask(&["status", "-o", "json"]);
    assert_eq!(status.code, 0, "{}{}", status.out, status.err);
    let nodes: Value = serde_json::from_str(&status.out).expect("JSON");
    assert_eq!((&nodes[0]["name"], &nodes[0]["address"]), (&"n".into(), &server.endpoint().into()));
    assert_eq!(nodes.as_array().map(Vec::len), Some(1));
    server.stop();
}

#[test]
fn bench_waits_for_unavailable_node() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(3);
    let start = |data_dir: &Path| Server::start_at(port, data_dir, &["--bootstrap"], &[]);
    let data_dir = dir.path().join("data");
    let endpoint = format!("127.0.0.1:{}", port + 1);
    let args = ["bench", "--check", "--duration", "10m", "--timeout", "60s", "--endpoints", &endpoint];
    // Start the benchmark before the node, so that it has to wait for a connection.
    let bench = mokv(&args).spawn().expect("mokv");
    let server = start(&data_dir);
    let wait_for_writes = |server: &Server| {
        wait_until("it writes", || {
            let counted = server.ask(&["count", "--prefix", "mokv-bench/"]).out;
            counted.trim().parse().is_ok_and(|keys: u64| keys > 100)
        });
    };
    wait_for_writes(&server);
    server.stop();
    let server = start(&data_dir);
    wait_for_writes(&server);
    bench.signal(Signal::TERM);
    let ended = Ended::from(bench.wait_with_output().expect("mokv"));
    assert_eq!(ended.code, 0, "{}{}", ended.out, ended.err);
    assert!(ended.out.contains(" 0 failed; checked"), "{}", ended.out);
    server.stop();
}

#[test]
fn a_user_with_a_password_learns_that_the_node_has_no_leader() {
    let dir = tempfile::tempdir().expect("directory");
    let node_dir = Certs::new(dir.path(), "ca").make(&["create-node", "n"]);
    // This node has no cluster, so it has no leader either.
    let server = Server::start_at(free_ports(3), &dir.path().join("data"), &["--tls-dir", &node_dir], &[]);
    let ca = format!("{node_dir}/ca.crt");
    let doctor = ["doctor", "--cacert", &ca, "--user", "ann:secret", "--endpoints", server.endpoint()];
    wait_until("the error names the cause", || {
        run_with_stdin(&doctor, b"").err.contains("it has no leader, and a login needs one")
    });
}
