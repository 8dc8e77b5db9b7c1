//! Tests for a node that accepts connections but never responds, as happens when its process or disk hangs.

use rustix::process::Signal;

use crate::cli::{free_ports, run, wait_until};
use crate::support::server::Server;

#[test]
fn client_fails_over_from_hung_node_or_reports_it() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(9);
    let join = format!("127.0.0.1:{port}");
    let start = |node: u16, more: &[&str]| {
        let name = format!("n{node}");
        let more = [more, &["--retry-join", &join][..]].concat();
        Server::start_named(Some(&name), port + 3 * node, &dir.path().join(&name), &more, &[])
    };
    let nodes = [start(0, &["--bootstrap"]), start(1, &[]), start(2, &[])];
    wait_until("all serve", || nodes.iter().all(Server::is_ready));
    wait_until("n0 leads", || nodes[0].ask(&["member", "transfer-leader", "n0"]).code == 0);

    nodes[2].signal(Signal::STOP);
    let endpoints = [2, 0, 1].map(|node| format!("127.0.0.1:{}", port + 3 * node + 1)).join(",");
    for n in 0..10 {
        let written = run(&["set", &format!("k{n}"), "v", "--endpoints", &endpoints]);
        assert_eq!(written.code, 0, "write {n}: {}", written.err);
    }
    let alone = nodes[2].ask(&["set", "k", "v", "--timeout", "4s"]);
    assert_eq!(alone.code, 4, "nothing was written: {}", alone.err);
    assert!(alone.err.contains("does not answer"), "{}", alone.err);
    nodes[2].signal(Signal::CONT);
    nodes.into_iter().for_each(Server::stop);
}
