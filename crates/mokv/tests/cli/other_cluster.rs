//! Tests for a second cluster that appears at the address of the first one, or in its gossip pool.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use crate::cli::names::members;
use crate::cli::{Ended, free_ports, mokv, wait_until};
use crate::support::server::Server;

#[test]
fn a_client_stays_with_the_cluster_that_it_first_reached() {
    let dir = tempfile::tempdir().expect("directory");
    let (data_dir, acked) = (dir.path().join("data"), dir.path().join("acked"));
    let port = free_ports(3);
    let endpoint = format!("127.0.0.1:{}", port + 1);
    let start = || Server::start_at(port, &data_dir, &["--bootstrap"], &[]);
    let begin = |args: &[&str]| {
        let mut command = mokv(&[args, &["--endpoints", &endpoint][..]].concat());
        command.stdin(Stdio::piped()).spawn().expect("mokv")
    };

    let first = start();
    let mut import = begin(&["import", "-", "--ack-log", acked.to_str().expect("UTF-8")]);
    let mut input = import.stdin.take().expect("stdin");
    writeln!(input, r#"{{"key":"one","value":"v"}}"#).expect("a reader");
    let acks = || fs::read_to_string(&acked).unwrap_or_default();
    wait_until("the first write is acknowledged", || acks().lines().count() == 1);
    let mut watch = begin(&["watch", "--all"]);
    let mut listing = begin(&["watch", "--all", "--list-first"]);
    let mut lines = BufReader::new(listing.stdout.take().expect("stdout")).lines();
    let mut line = || lines.next().expect("a line").expect("text");
    assert!(line().ends_with("\thave\tone\tv"));
    assert!(line().ends_with("\tlisted"));
    wait_until("both watch", || first.probe("/metrics").contains("\nmokv_watch_watchers 2\n"));

    first.stop();
    fs::remove_dir_all(&data_dir).expect("a directory");
    let second = start();
    wait_until("another client writes to what is there now", || second.ask(&["set", "other", "w"]).code == 0);

    writeln!(input, r#"{{"key":"two","value":"v"}}"#).expect("a reader");
    wait_until("the import ends", || import.try_wait().expect("mokv").is_some());
    let ended = Ended::from(import.wait_with_output().expect("mokv"));
    assert_eq!(ended.code, 5, "{}", ended.err);
    assert!(ended.err.contains("another cluster"), "{}", ended.err);
    assert_eq!(acks().lines().count(), 1, "what was acknowledged is what was written");
    assert_eq!(second.ask(&["get", "two"]).code, 3, "nothing is written to a cluster that was not meant");

    wait_until("the watch ends", || watch.try_wait().expect("mokv").is_some());
    let ended = Ended::from(watch.wait_with_output().expect("mokv"));
    assert_eq!(ended.code, 5, "{}", ended.err);
    assert!(ended.err.contains("another cluster"), "{}", ended.err);
    // A `--list-first` watch switches to the new cluster. The new key arrives either in the listing or as a change,
    // depending on timing.
    while !line().ends_with("\tother\tw") {}
    listing.kill().expect("a process");
    listing.wait().expect("a process");
    second.stop();
}

/// A `--bootstrap` node that loses its disk and restarts before its peers forms a new cluster. It must stop serving
/// when the original cluster returns, so that clients do not see both.
#[test]
fn cluster_bootstrapped_after_disk_loss_yields_to_original() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(9);
    let join = format!("127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}", port + 3, port + 6);
    let start = |node: u16| {
        let name = format!("n{node}");
        let more: &[&str] = if node == 0 { &["--bootstrap", "--retry-join", &join] } else { &["--retry-join", &join] };
        Server::start_named(Some(&name), port + 3 * node, &dir.path().join(&name), more, &[])
    };
    let first = start(0);
    wait_until("the first serves", || first.ask(&["set", "k", "old"]).code == 0);
    let others = [start(1), start(2)];
    wait_until("three vote", || members(&first).iter().filter(|(_, is_voter)| *is_voter).count() == 3);
    others.into_iter().for_each(Server::stop);
    first.stop();
    fs::remove_dir_all(dir.path().join("n0")).expect("a directory");

    let anew = start(0);
    wait_until("it takes writes in a new cluster", || anew.ask(&["set", "k", "new"]).code == 0);
    let others = [start(1), start(2)];
    wait_until("the old cluster serves", || others.iter().all(Server::is_ready));
    wait_until("the new cluster stops serving", || !anew.is_ready());
    let readiness = anew.probe("/readyz");
    assert!(
        readiness.contains("n0 lost its disk") && readiness.contains("move its data directory away"),
        "{readiness}"
    );
    for command in [&["get", "k", "--local"][..], &["set", "k", "newer"]] {
        let ended = anew.ask(&[command, &["--timeout", "1s"]].concat());
        assert_eq!(ended.code, 4, "{command:?}: {} {}", ended.out, ended.err);
    }
    assert_eq!(others[0].ask(&["get", "k"]).out, "old");
    let backup = dir.path().join("backup");
    let saved = anew.ask(&["snapshot", "save", backup.to_str().expect("UTF-8")]);
    assert_eq!(saved.code, 0, "what was written is not lost: {}", saved.err);

    // Follow the advice in the readiness message: move the data directory away and restart.
    anew.stop();
    fs::rename(dir.path().join("n0"), dir.path().join("aside")).expect("a directory");
    let back = start(0);
    wait_until("it is in the old cluster again", || back.is_ready());
    assert_eq!(back.ask(&["get", "k"]).out, "old");
    back.stop();
    others.into_iter().for_each(Server::stop);
}

/// Simulates machines that share a systemd unit file, so that every node is started with `--bootstrap`.
#[test]
fn bootstrap_node_joins_existing_cluster() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(6);
    let join = format!("127.0.0.1:{port}");
    let start = |node: u16| {
        let name = format!("n{node}");
        let more = ["--bootstrap", "--retry-join", &join];
        Server::start_named(Some(&name), port + 3 * node, &dir.path().join(&name), &more, &[])
    };
    let first = start(0);
    wait_until("the first serves", || first.ask(&["set", "k", "v"]).code == 0);
    let second = start(1);
    wait_until("the second serves, too", || second.is_ready());
    assert_eq!(second.ask(&["get", "k"]).out, "v");
    second.stop();
    first.stop();
}

#[test]
fn new_node_waits_for_the_cluster_that_its_join_address_names() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(12);
    let join = ["--retry-join", &format!("127.0.0.1:{port}")];
    let start = |name: &str, place: u16, more: &[&str]| {
        Server::start_named(Some(name), port + 3 * place, &dir.path().join(name), more, &[])
    };
    let (named, second, other) =
        (start("a", 0, &["--bootstrap"]), start("b", 1, &join), start("x", 2, &["--bootstrap"]));
    wait_until("the named cluster serves", || named.ask(&["set", "cluster", "named"]).code == 0);
    wait_until("the other cluster serves", || other.ask(&["set", "cluster", "other"]).code == 0);
    wait_until("the named cluster has two voters", || named.ask(&["member", "promote", "b"]).code == 0);
    // Restarted without its second voter, the named cluster has no leader that could add a node.
    [second, named, other].into_iter().for_each(Server::stop);
    let (named, other) = (start("a", 0, &[]), start("x", 2, &join));
    let new = start("new", 3, &join);
    wait_until("the other cluster refuses the new node", || other.ask(&["doctor"]).out.contains("not adding new"));
    let second = start("b", 1, &join);
    wait_until("the new node is ready", || new.is_ready());
    assert_eq!(new.say(&["get", "cluster"]), "named");
    [named, second, other, new].into_iter().for_each(Server::stop);
}

/// The address in `--retry-join` may differ from the one that the member advertises, as it does behind a load balancer.
#[test]
fn new_node_joins_through_an_address_that_no_member_advertises() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(6);
    let advertised = format!("127.0.0.2:{port}");
    let more = ["--bootstrap", "--advertise-gossip-addr", &advertised];
    let first = Server::start_named(Some("a"), port, &dir.path().join("a"), &more, &[]);
    let more = ["--retry-join", &format!("127.0.0.1:{port}")];
    let new = Server::start_named(Some("b"), port + 3, &dir.path().join("b"), &more, &[]);
    wait_until("the new node is ready", || new.is_ready());
    [new, first].into_iter().for_each(Server::stop);
}

#[test]
fn wiped_bootstrap_node_never_serves_an_empty_store_while_its_cluster_is_up() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(9);
    let join = format!("127.0.0.1:{port}");
    let start = |node: u16| {
        let name = format!("n{node}");
        let more: &[&str] = if node == 0 { &["--bootstrap"] } else { &["--retry-join", &join] };
        Server::start_named(Some(&name), port + 3 * node, &dir.path().join(&name), more, &[])
    };
    let (first, others) = (start(0), [start(1), start(2)]);
    wait_until("three vote", || members(&first).iter().filter(|(_, is_voter)| *is_voter).count() == 3);
    first.say(&["set", "k", "old"]);
    first.stop();
    fs::remove_dir_all(dir.path().join("n0")).expect("a directory");

    let wiped = start(0);
    wait_until("the wiped node has the key", || {
        let read = wiped.ask(&["get", "k", "--timeout", "500ms"]);
        assert_ne!(read.code, 3, "the key is reported as missing");
        read.out == "old"
    });
    wiped.stop();
    others.into_iter().for_each(Server::stop);
}
