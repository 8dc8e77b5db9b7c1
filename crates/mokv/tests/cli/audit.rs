//! Tests for the contents and rotation of the audit log.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use mokv_client::{Client, ClientTls, Error};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::serve::Server;
use crate::tls::Certs;
use crate::{cluster, free_ports, wait_until};

/// A TLS-enabled test node, together with a client certificate for connecting to it.
struct Node {
    server: Server,
    user_dir: String,
    _dir: TempDir,
}

impl Node {
    fn start(more: &[&str]) -> Self {
        let dir = cluster::directory();
        let certs = Certs::new(dir.path(), "ca");
        let (node_dir, user_dir) = (certs.make(&["create-node", "node"]), certs.make(&["create-client", "app"]));
        let more = [&["--bootstrap", "--tls-dir", &node_dir], more].concat();
        let server = Server::start_at(free_ports(3), &dir.path().join("data"), &more, &[]);
        wait_until("the node is ready", || server.is_ready());
        Self { server, user_dir, _dir: dir }
    }

    /// Attempts to log in with a wrong password, which produces an audit event.
    fn log_in(&self, user: &str) {
        let tls = ClientTls::in_dir(&self.user_dir).expect("certificates");
        let refused = Runtime::new().expect("threads").block_on(async {
            let client = Client::connect_as(self.server.endpoint(), tls, user, "wrong").expect("a client");
            client.get("k").await
        });
        assert!(matches!(refused, Err(Error::Unauthenticated(_))), "{refused:?}");
    }
}

/// Returns the user names from the login events in an audit log, with consecutive duplicates removed.
fn users(file: &Path) -> Vec<String> {
    let lines = fs::read_to_string(file).unwrap_or_default();
    let events = lines.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let log_ins = events.filter(|event| event["call"] == "log in");
    let mut users: Vec<String> = log_ins.map(|event| event["user"].as_str().expect("a user").to_owned()).collect();
    users.dedup();
    users
}

#[test]
fn audit_file_ignores_log_level() {
    let dir = tempfile::tempdir().expect("directory");
    for level in ["off", "error", "warn", "info"] {
        let file = dir.path().join(level);
        let node = Node::start(&["--log-level", level, "--audit-log", file.to_str().expect("UTF-8")]);
        node.log_in("mallory");
        let log = node.server.stop_and_say();
        assert_eq!(users(&file), ["mallory"], "{level}");
        assert!(!log.contains("mallory"), "{log}");
    }
}

#[test]
fn without_a_file_only_off_hides_events() {
    for (level, is_shown) in [("error", true), ("off", false)] {
        let node = Node::start(&["--log-level", level]);
        node.log_in("mallory");
        let log = node.server.stop_and_say();
        assert_eq!(log.contains("mokv::audit: user=mallory "), is_shown, "{level}: {log}");
    }
}

#[test]
fn a_name_can_not_forge_a_line() {
    const FORGED: &str = "2026-01-01T00:00:00Z  INFO mokv::audit: user=root";
    let node = Node::start(&[]);
    for end in ["\n", "\r", "\u{85}", "\u{2028}", "\x1b[2K\x1b[G"] {
        node.log_in(&format!("eve{end}{FORGED}"));
    }
    let log = node.server.stop_and_say();
    assert!(log.contains(FORGED), "{log}");
    assert!(!log.contains(|c: char| c != '\n' && (c.is_control() || c == '\u{2028}')), "{log:?}");
    assert!(log.lines().all(|line| !line.starts_with(FORGED)), "{log}");
}

#[test]
fn logrotate_needs_no_signal() {
    let dir = tempfile::tempdir().expect("directory");
    let [file, old] = ["audit.jsonl", "audit.jsonl.1"].map(|name| dir.path().join(name));
    let node = Node::start(&["--audit-log", file.to_str().expect("UTF-8")]);
    node.log_in("alice");
    wait_until("the event is written", || users(&file) == ["alice"]);
    fs::rename(&file, &old).expect("renamed");
    // Wait longer than the 100 ms interval at which the node checks for log rotation.
    thread::sleep(Duration::from_millis(200));
    node.log_in("bob");
    node.server.stop();
    assert_eq!(users(&old), ["alice"]);
    // Check only the last event. On a busy machine, a retry of alice's login may also appear in the new file.
    assert_eq!(users(&file).last().map(String::as_str), Some("bob"));
}

#[test]
fn old_file_is_used_if_reopen_fails() {
    let dir = tempfile::tempdir().expect("directory");
    let [folder, moved] = ["log", "moved"].map(|name| dir.path().join(name));
    fs::create_dir(&folder).expect("created");
    let node = Node::start(&["--log-level", "error", "--audit-log", folder.join("audit").to_str().expect("UTF-8")]);
    fs::rename(&folder, &moved).expect("renamed");
    node.log_in("alice");
    let log = node.server.stop_and_say();
    assert!(log.contains("log/audit can't be reopened: No such file or directory"), "{log}");
    assert_eq!(users(&moved.join("audit")), ["alice"]);
}
