use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use rustix::process::{Signal, kill_process};

use crate::cli::{free_ports, mokv, run};
use crate::support::dev::Dev;

/// Starts a single-node dev cluster, waits until it is ready, then stops it. Returns the client's TLS directory if TLS
/// is enabled.
fn run_once(dir: &Path, port: u16, more: &[&str]) -> Option<String> {
    let dev = Dev::start_with(dir, [port, port + 2], 1, more);
    let tls_dir = dev.tls_dir.as_ref().map(|dir| dir.display().to_string());
    dev.stop(Signal::TERM);
    tls_dir
}

#[test]
fn a_cluster_that_became_secure_stays_secure() {
    let dir = tempfile::tempdir().expect("directory");
    let port = free_ports(3);
    assert_eq!(run_once(dir.path(), port, &[]), None);
    let tls_dir = run_once(dir.path(), port, &["--secure"]);
    assert!(tls_dir.is_some());
    assert_eq!(run_once(dir.path(), port, &[]), tls_dir);
    // Simulate a `dev.json` from an older release, which has no `is_secure` field.
    fs::write(dir.path().join("dev.json"), format!(r#"{{"nodes":1,"rpc_port":{port}}}"#)).expect("written");
    assert_eq!(run_once(dir.path(), port, &[]), tls_dir);
}

#[test]
fn a_port_in_use_is_named_before_anything_starts() {
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let port = taken.local_addr().expect("address").port();
    let dir = tempfile::tempdir().expect("directory");
    let data_dir = dir.path().join("cluster");
    let place = ["--nodes", "1", "--data-dir", data_dir.to_str().expect("UTF-8")];

    for (flag, other) in [("--rpc-port", "--metrics-port"), ("--metrics-port", "--rpc-port")] {
        // Reserve two ports, because a node uses the port after its RPC port for gossip.
        let ports = [flag, &port.to_string(), other, &free_ports(2).to_string()];
        let ended = run(&[&["dev"], &place[..], &ports[..]].concat());
        assert_eq!(ended.code, 1, "{}", ended.err);
        assert!(ended.err.contains(&format!("port {port} (")) && ended.err.contains(flag), "{}", ended.err);
        assert_eq!(ended.err.lines().count(), 1, "{}", ended.err);
        assert!(!data_dir.exists());
    }
}

#[test]
fn port_conflict_suggests_working_command() {
    let first = free_ports(3);
    let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, first)).expect("a port");
    let (port, metrics_port) = (first.to_string(), (first + 2).to_string());
    let dir = tempfile::tempdir().expect("directory");
    // Create a data directory that appears to belong to the cluster occupying the port.
    let held = dir.path().join("dev");
    fs::create_dir(&held).expect("created");
    fs::write(held.join("dev.json"), format!(r#"{{"nodes":1,"rpc_port":{port}}}"#)).expect("written");
    let dir = held.to_str().expect("UTF-8");
    let args =
        ["dev", "--nodes", "1", "--secure", "--data-dir", dir, "--rpc-port", &port, "--metrics-port", &metrics_port];
    let ended = run(&args);
    let offered = ended.err.split("on free ports: mokv ").nth(1).expect("a command").trim();
    assert!(offered.contains(" --secure ") && !offered.ends_with(dir), "{offered}");

    let mut dev = mokv(&offered.split(' ').collect::<Vec<_>>()).args(["-o", "json"]).spawn().expect("mokv");
    let mut line = String::new();
    BufReader::new(dev.stdout.take().expect("stdout")).read_line(&mut line).expect("a line");
    kill_process(dev.pid(), Signal::TERM).unwrap_or_default();
    assert!(dev.wait().expect("mokv").success() && line.contains("rpc_addr"), "{line}");
}

#[test]
fn ports_that_clash_are_refused() {
    let ended = run(&["dev", "--rpc-port", "8400", "--metrics-port", "8401"]);
    assert_eq!(ended.code, 2);
    assert!(ended.err.contains("used twice"), "{}", ended.err);
}
