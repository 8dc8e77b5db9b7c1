//! Tests for the contents and rotation of the audit log.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use mokv_client::{Client, ClientTls, Error};
use serde_json::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::cli::tls::Certs;
use crate::cli::{free_ports, run_with_stdin, wait_until};
use crate::support::dev::directory;
use crate::support::server::Server;

/// A TLS-enabled test node, together with a client certificate for connecting to it.
struct Node {
    server: Server,
    node_dir: String,
    user_dir: String,
    _dir: TempDir,
}

impl Node {
    fn start(more: &[&str]) -> Self {
        let dir = directory();
        let certs = Certs::new(dir.path(), "ca");
        let (node_dir, user_dir) = (certs.make(&["create-node", "node"]), certs.make(&["create-client", "app"]));
        let more = [&["--bootstrap", "--tls-dir", &node_dir], more].concat();
        let server = Server::start_at(free_ports(3), &dir.path().join("data"), &more, &[]);
        wait_until("the node is ready", || server.is_ready());
        Self { server, node_dir, user_dir, _dir: dir }
    }

    /// Starts a node with permissions and the root user `boss`, whose password is `pw`.
    fn with_boss(audit_log: &Path) -> Self {
        let node = Self::start(&["--audit-writes", "--audit-log", audit_log.to_str().expect("UTF-8")]);
        wait_until("the user is added", || node.as_node(&["user", "add", "boss", "--role", "root"]).is_some());
        node.as_node(&["auth", "enable"]).expect("permissions");
        node
    }

    /// Runs a command with the node's certificate. Returns its output if it succeeds.
    fn as_node(&self, args: &[&str]) -> Option<String> {
        let ended = run_with_stdin(
            &[args, &["--tls-dir", &self.node_dir, "--endpoints", self.server.endpoint()]].concat(),
            b"pw\n",
        );
        (ended.code == 0).then_some(ended.out)
    }

    /// Sends an HTTPS request without a client certificate, and does not wait for the response.
    fn send(&self, call: &str, headers: &str, body: &str) -> StreamOwned<ClientConnection, TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::from_pem_file(Path::new(&self.node_dir).join("ca.crt")));
        let config = Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
        let tls = ClientConnection::new(config, mokv_tls::NODE_NAME.try_into().expect("a name")).expect("TLS");
        let mut stream = StreamOwned::new(tls, TcpStream::connect(self.server.endpoint()).expect("a connection"));
        stream.sock.set_nodelay(true).expect("no delay");
        stream.sock.set_read_timeout(Some(crate::cli::WAIT_MAX)).expect("a timeout");
        let head = format!("{call} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {}", body.len());
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).and_then(|()| stream.flush()).expect("a request");
        stream
    }

    fn status(&self, call: &str, headers: &str, body: &str) -> String {
        let line = BufReader::new(self.send(call, headers, body)).lines().next().expect("a response").expect("text");
        line.split(' ').nth(1).expect("a status").to_owned()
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
fn a_login_is_recorded_if_the_client_hangs_up_before_the_refusal() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("audit.jsonl");
    let node = Node::with_boss(&file);
    wait_until("the attempt is recorded", || {
        let stream = node.send("POST /v3/auth/authenticate", "", r#"{"name": "boss", "password": "wrong"}"#);
        // The node delays its refusal by 500 ms, so this client gives up first.
        stream.sock.set_read_timeout(Some(Duration::from_millis(100))).expect("a timeout");
        drop(BufReader::new(stream).lines().next());
        users(&file) == ["boss"]
    });
}

#[test]
fn a_login_is_recorded_if_the_node_cannot_decide_it() {
    let dir = directory();
    let (file, node_dir) = (dir.path().join("audit.jsonl"), Certs::new(dir.path(), "ca").make(&["create-node", "n"]));
    // This node has no cluster, so it has no leader either.
    let more = ["--tls-dir", &node_dir, "--audit-log", file.to_str().expect("UTF-8"), "--request-timeout", "1s"];
    let server = Server::start_at(free_ports(3), &dir.path().join("data"), &more, &[]);
    let node = Node { server, node_dir, user_dir: String::new(), _dir: dir };
    let json = "content-type: application/json\r\n";
    assert_eq!(node.status("POST /v1/login", json, r#"{"user": "eve", "password": "wrong"}"#), "503");
    wait_until("the attempt is recorded", || users(&file) == ["eve"]);
    assert_eq!(node.status("POST /v3/auth/authenticate", "", r#"{"name": "ida", "password": "wrong"}"#), "503");
    wait_until("the attempt through etcd's API is recorded", || users(&file) == ["eve", "ida"]);
}

#[test]
fn a_refused_change_of_the_access_mode_is_recorded_as_a_change() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("audit.jsonl");
    let node = Node::with_boss(&file);
    node.as_node(&["user", "add", "app"]).expect("a user without roles");
    assert_eq!(node.server.ask(&["auth", "enable", "--report-only", "--tls-dir", &node.user_dir]).code, 5);
    let is_refusal = |line: &str| line.contains("Auth/Change") && line.contains("refused");
    wait_until("the refusal is recorded", || fs::read_to_string(&file).is_ok_and(|log| log.lines().any(is_refusal)));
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

#[test]
fn each_refusal_and_each_key_of_a_revoked_lease_is_logged_once() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("audit");
    let node = Node::with_boss(&file);
    let json = "content-type: application/json\r\n";
    assert_eq!(node.status("PUT /v1/kv/k", "", "v"), "401");
    assert_eq!(node.status("POST /v1/txn", json, "{}"), "401");
    assert_eq!(node.status("POST /v1/login", json, r#"{"user": "mallory", "password": "x"}"#), "401");
    let lease = node.as_node(&["lease", "grant", "1h"]).expect("a lease");
    node.as_node(&["set", "leased-key", "v", "--lease", lease.trim()]).expect("a key");
    node.as_node(&["lease", "revoke", lease.trim()]).expect("revoked");
    node.as_node(&["txn", "--then", "set taken v", "--else", "set not-run v"]).expect("a transaction");
    node.server.stop();
    let log = fs::read_to_string(&file).expect("the log");
    assert!(log.contains("taken") && !log.contains("not-run"), "{log}");
    let counts =
        [r#""refused""#, "api.KV/Set", "api.KV/Txn", "log in", "leased-key"].map(|text| log.matches(text).count());
    assert_eq!(counts, [3, 1, 1, 1, 2], "{log}");
}

#[test]
fn a_purge_and_a_prefix_rule_name_their_keys() {
    let dir = directory();
    let file = dir.path().join("audit");
    let node = Node::with_boss(&file);
    node.as_node(&["prefix", "set", "config/", "--keep-versions", "3"]).expect("a rule");
    node.as_node(&["set", "config/db", "leaked"]).expect("a key");
    node.as_node(&["history", "config/db", "--purge", "--yes"]).expect("a purge");
    let has = |call: &str, detail: &str| {
        let lines = fs::read_to_string(&file).unwrap_or_default();
        let mut records = lines.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        records.any(|record| record["call"] == format!("mokv.cluster.v1.Cluster/{call}") && record["detail"] == detail)
    };
    wait_until("the purge is recorded", || has("PurgeVersions", r#"key="config/db""#));
    assert!(has("SetPrefix", r#"prefix="config/" keep_versions=3"#));
}

#[test]
fn changes_are_logged_even_if_the_caller_hangs_up() {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("audit");
    let node = Node::with_boss(&file);
    let stream =
        node.send("POST /v3/auth/authenticate", "connection: close\r\n", r#"{"name": "boss", "password": "pw"}"#);
    let answer = BufReader::new(stream).lines().map_while(Result::ok).last().expect("a body");
    let answer: Value = serde_json::from_str(&answer).expect("JSON");
    let login = format!("authorization: {}\r\n", answer["token"].as_str().expect("a token"));
    // Hang up at many different moments, so that some fall between the proposal and its result.
    for number in 0..40 {
        for (call, body) in [
            ("POST /v3/auth/role/add".into(), format!(r#"{{"name": "role-{number}-"}}"#)),
            (format!("PUT /v1/kv/key-{number}-"), "v".into()),
        ] {
            let _open = node.send(&call, &login, &body);
            thread::sleep(Duration::from_micros(4 * number * number));
        }
    }
    let made =
        [&["role", "list", "-o", "plain"][..], &["list"]].map(|list| node.as_node(list).expect("a list")).concat();
    assert!(made.contains("role-") && made.contains("key-"), "{made}");
    for name in made.split_whitespace().filter(|word| word.ends_with('-') && word.len() > 1) {
        wait_until(name, || fs::read_to_string(&file).is_ok_and(|log| log.contains(name)));
    }
}

#[test]
fn password_that_is_set_again_keeps_working_over_http() {
    let dir = tempfile::tempdir().expect("directory");
    let node = Node::with_boss(&dir.path().join("audit"));
    for _ in 0..2 {
        // This is `boss:pw` in base64.
        assert_eq!(node.status("GET /v1/me", "authorization: Basic Ym9zczpwdw==\r\n", ""), "200");
        node.as_node(&["user", "passwd", "boss"]).expect("a password");
    }
}
