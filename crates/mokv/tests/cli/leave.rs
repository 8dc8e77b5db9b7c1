//! Tests for `mokv leave`, and for a node that its supervisor restarts afterwards.

use crate::cli::names::members;
use crate::cli::{free_ports, run, run_with_stdin, wait_until};
use crate::support::server::Server;

/// Returns a function that starts one of three nodes, in the pod with the given UID. A node keeps its data directory.
fn pod_starter() -> impl Fn(u16, &str) -> Server {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(9);
    move |node, pod| {
        let name = format!("n{node}");
        let join = format!("127.0.0.1:{port}");
        let more = ["--bootstrap-expect", "3", "--retry-join", &join, "--rejoin-after-leave"];
        Server::start_named(Some(&name), port + 3 * node, &dir.path().join(&name), &more, &[("MOKV_POD_UID", pod)])
    }
}

/// Simulates Kubernetes, which restarts the container even after the node has left the cluster.
#[test]
fn a_node_that_has_left_joins_again_when_it_is_added_or_its_pod_is_replaced() {
    let start = pod_starter();
    let (first, second, mut third) = (start(0, "a"), start(1, "b"), start(2, "c"));
    let names = || members(&first).into_iter().map(|(name, _)| name).collect::<Vec<_>>();
    let are_three_voters = || members(&first).iter().filter(|(_, is_voter)| *is_voter).count() == 3;
    let leave = |leaving: Server| {
        wait_until("three voters", are_three_voters);
        wait_until("the command succeeds", || first.ask(&["leave", "--node", "n2", "--yes"]).code == 0);
        // The node exits by itself after leaving. This call checks that it exited cleanly.
        leaving.stop();
    };
    for _ in 0..2 {
        leave(third);
        third = start(2, "c");
        let endpoint = third.endpoint().to_owned();
        wait_until("it says how to add it", || third.probe("/readyz").contains("mokv member add"));
        assert!(!names().contains(&"n2".to_owned()), "it has joined again: {:?}", names());
        assert_eq!(run(&["member", "add", &endpoint, "--endpoints", first.endpoint()]).code, 0);
    }
    leave(third);
    third = start(2, "c");
    third.stop();
    third = start(2, "another");
    wait_until("it joins by itself", are_three_voters);
    [first, second, third].into_iter().for_each(Server::stop);
}

/// Follows the chart's pods, which leave before they stop and find their old volumes when they return.
#[test]
fn three_nodes_shrink_to_two_voters_and_to_one_and_grow_again() {
    let start = pod_starter();
    let (first, second, third) = (start(0, "a"), start(1, "b"), start(2, "c"));
    let voters = || members(&first).iter().filter(|(_, is_voter)| *is_voter).count();
    wait_until("three voters", || voters() == 3);
    for (leaving, remaining) in [(third, 2), (second, 1)] {
        leaving.say(&["leave", "--yes"]);
        leaving.stop();
        first.say(&["set", "voters", &remaining.to_string()]);
        assert_eq!(voters(), remaining);
    }
    let (second, third) = (start(1, "d"), start(2, "e"));
    wait_until("three voters again", || voters() == 3);
    assert_eq!(third.say(&["get", "voters"]), "1");
    [first, second, third].into_iter().for_each(Server::stop);
}

#[test]
fn the_last_member_stays_if_its_next_start_would_delete_the_data() {
    let dir = tempfile::tempdir().expect("directory");
    let server = Server::start_with(dir.path(), &["--bootstrap", "--rejoin-after-leave"], &[]);
    server.say(&["set", "key", "value"]);
    let leave = server.ask(&["leave", "--yes"]);
    assert!(leave.code == 5 && leave.err.contains("would delete the only copy"), "{}: {}", leave.code, leave.err);
    assert_eq!(server.say(&["get", "key"]), "value");
    server.stop();
}

#[test]
fn without_a_terminal_a_member_is_removed_only_with_the_flag() {
    let server = Server::start();
    server.say(&["set", "key", "value"]);
    for command in [&["leave"][..], &["member", "remove", "n"]] {
        let refused = run_with_stdin(&[command, &["--endpoints", server.endpoint()]].concat(), b"y\n");
        assert!(refused.code == 5 && refused.err.contains("use --yes"), "{command:?}: {}", refused.err);
    }
    assert_eq!(server.say(&["get", "key"]), "value");
    server.stop();
}

/// The majority may have added that member, and scripts take exit code 3 for a completed removal.
#[test]
fn a_node_without_a_majority_does_not_report_a_member_as_missing() {
    let start = pod_starter();
    let (first, second, third) = (start(0, "a"), start(1, "b"), start(2, "c"));
    let commands =
        [["leave", "--node", "n9", "--yes", "--timeout=2s"], ["member", "remove", "n9", "--yes", "--timeout=2s"]];
    for command in &commands {
        wait_until("the majority does not know the member", || first.ask(command).code == 3);
    }
    [second, third].into_iter().for_each(Server::stop);
    for command in &commands {
        wait_until("the node is unavailable", || first.ask(command).code == 4);
    }
    first.stop();
}
