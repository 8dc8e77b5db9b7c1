//! Tests for creating certificates, authenticating, and migrating a live cluster to TLS.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use mokv_client::{Client, ClientTls};
use mokv_tls::NODE_NAME;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use crate::cli::{free_ports, mokv, run, run_with_stdin, wait_until};
use crate::support::dev::{cluster_ports, directory};
use crate::support::server::Server;

/// A directory that contains a test CA and the certificates it has issued.
pub(crate) struct Certs(PathBuf);

impl Certs {
    pub(crate) fn new(dir: &Path, name: &str) -> Self {
        let certs = Self(dir.join(name));
        certs.make(&["create-ca", "--name", name]);
        certs
    }

    /// Runs a `mokv cert` subcommand and returns the certificate directory it created.
    pub(crate) fn make(&self, args: &[&str]) -> String {
        let dir = self.0.to_str().expect("UTF-8");
        let made = run(&[&["cert"], args, &["--dir", dir]].concat());
        assert_eq!(made.code, 0, "{}", made.err);
        self.0.join(args[1]).to_str().expect("UTF-8").to_owned()
    }
}

/// A background client that increments a counter in a loop and counts its requests. It panics if any request fails.
pub(super) struct Counting {
    is_over: Arc<AtomicBool>,
    counted: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Counting {
    pub(super) fn start(endpoints: &str, tls: Option<&str>) -> Self {
        let (is_over, counted) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (ended, calls) = (is_over.clone(), counted.clone());
        let (endpoints, tls) = (endpoints.to_owned(), tls.map(|dir| ClientTls::in_dir(dir).expect("certificates")));
        let thread = thread::spawn(move || {
            Runtime::new().expect("threads").block_on(async {
                let client = match tls {
                    Some(tls) => Client::connect_with_tls(&endpoints, tls),
                    None => Client::connect(&endpoints),
                };
                let client = client.expect("a client").with_timeout(Duration::from_secs(30));
                while !ended.load(Ordering::Relaxed) {
                    client.increment("count", 1).await.expect("no call fails");
                    calls.fetch_add(1, Ordering::Relaxed);
                }
            });
        });
        Self { is_over, counted, thread }
    }

    /// Waits until the background client has completed at least 20 more requests.
    pub(super) fn goes_on(&self) {
        let before = self.counted.load(Ordering::Relaxed);
        wait_until("calls are answered", || {
            assert!(!self.thread.is_finished(), "a call has failed");
            self.counted.load(Ordering::Relaxed) > before + 20
        });
    }

    pub(super) fn stop(self) -> u64 {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().expect("no call has failed");
        self.counted.load(Ordering::Relaxed)
    }
}

#[test]
fn cluster_migrates_to_tls_under_load() {
    let dir = directory();
    let certs = Certs::new(dir.path(), "ca");
    let (node, user) = (certs.make(&["create-node", "node"]), certs.make(&["create-client", "app"]));
    let port = free_ports(9);
    let join = format!("127.0.0.1:{port},127.0.0.1:{},127.0.0.1:{}", port + 3, port + 6);
    let endpoints = [1, 4, 7].map(|offset| format!("127.0.0.1:{}", port + offset)).join(",");
    let start = |number: u16, more: &[&str]| {
        let name = format!("n{number}");
        let more = [&["--retry-join", &join, "--bootstrap-expect", "3"], more].concat();
        Server::start_named(Some(&name), port + 3 * number, &dir.path().join(&name), &more, &[])
    };
    let mut nodes = [0, 1, 2].map(|number| Some(start(number, &[])));
    let all_ready = |nodes: &[Option<Server>]| {
        wait_until("all nodes are ready", || nodes.iter().flatten().all(Server::is_ready));
    };
    all_ready(&nodes);
    let mut restart_each = |load: &Counting, more: &[&str]| {
        for number in 0..3 {
            let node = &mut nodes[usize::from(number)];
            node.take().into_iter().for_each(Server::stop);
            *node = Some(start(number, more));
            all_ready(&nodes);
            load.goes_on();
        }
    };

    let plain = Counting::start(&endpoints, None);
    restart_each(&plain, &["--tls-dir", &node, "--tls-mode", "prefer"]);
    let mut counted = plain.stop();
    let secure = Counting::start(&endpoints, Some(&user));
    restart_each(&secure, &["--tls-dir", &node]);
    counted += secure.stop();

    let ask = |args: &[&str]| run(&[args, &["--endpoints", &endpoints, "--timeout", "5s"]].concat());
    assert_eq!(ask(&["get", "count", "--tls-dir", &user]).out, counted.to_string());
    let refused = ask(&["get", "count"]);
    assert_eq!(refused.code, 5, "{}", refused.err);
    assert!(refused.err.contains("accepts only TLS connections"), "{}", refused.err);
    assert!(nodes[0].as_ref().expect("a node").probe("/metrics").contains("\nmokv_tls_cert_expiry_timestamp_seconds "));

    let stranger = Certs::new(dir.path(), "other").make(&["create-client", "app"]);
    fs::copy(certs.0.join("ca.crt"), Path::new(&stranger).join("ca.crt")).expect("copied");
    let refused = ask(&["get", "count", "--tls-dir", &stranger]);
    assert!(refused.err.contains("was not issued by any CA in the node's ca.crt (\"ca\")"), "{}", refused.err);
    nodes.into_iter().flatten().for_each(Server::stop);
}

#[test]
fn node_refuses_to_start_with_user_certificate() {
    let dir = directory();
    let user = Certs::new(dir.path(), "ca").make(&["create-client", "app"]);
    let data = dir.path().join("data");
    let port = free_ports(3);
    let address = format!("127.0.0.1:{port}");
    let (rpc, metrics) = ((port + 1).to_string(), (port + 2).to_string());
    let args = ["--bootstrap", "--bind-addr", &address, "--rpc-port", &rpc, "--metrics-port", &metrics];
    let ended = run(&[&args, &["--data-dir", data.to_str().expect("UTF-8"), "--tls-dir", &user][..]].concat());
    assert_eq!(ended.code, 1, "{}", ended.err);
    assert!(
        ended.err.contains("is not a node certificate because it lacks the name node.mokv.internal"),
        "{}",
        ended.err
    );
}

/// Fetches `/metrics` from the client port over TLS. Presents the client certificate only if `is_user` is set.
fn metrics_page(endpoint: &str, tls_dir: &Path, is_user: bool) -> String {
    let file = |name: &str| tls_dir.join(name);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(file("ca.crt")).expect("an authority")).expect("an authority");
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().expect("versions").with_root_certificates(roots);
    let config = if is_user {
        let certificate = CertificateDer::from_pem_file(file("tls.crt")).expect("a certificate");
        let key = PrivateKeyDer::from_pem_file(file("tls.key")).expect("a key");
        config.with_client_auth_cert(vec![certificate], key).expect("a pair")
    } else {
        config.with_no_client_auth()
    };
    Runtime::new().expect("threads").block_on(async {
        let tcp = TcpStream::connect(endpoint).await.expect("a node");
        let name = ServerName::try_from(NODE_NAME).expect("a name");
        let mut tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.expect("a handshake");
        let request = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        tls.write_all(request).await.expect("a listener");
        let mut answer = Vec::new();
        // Ignore errors, because the server may close the connection without a TLS `close_notify`.
        let read = tokio::time::timeout(crate::cli::WAIT_MAX, tls.read_to_end(&mut answer)).await;
        read.expect("timed out waiting for the node to answer").unwrap_or_default();
        String::from_utf8(answer).expect("UTF-8")
    })
}

#[test]
fn dev_secure_enables_tls() {
    let dir = directory();
    let port = cluster_ports();
    let (rpc, metrics) = (port.to_string(), (port + 30).to_string());
    let mut command = mokv(&["dev", "--secure", "-o", "json", "--rpc-port", &rpc, "--metrics-port", &metrics]);
    let mut dev = command.arg("--data-dir").arg(dir.path()).stdin(Stdio::null()).spawn().expect("mokv");
    let mut line = String::new();
    BufReader::new(dev.stdout.take().expect("stdout")).read_line(&mut line).expect("a line");
    let ready: Value = serde_json::from_str(&line).expect("JSON");
    let (endpoint, tls_dir) = (ready["nodes"][0]["rpc_addr"].as_str(), ready["tls_dir"].as_str());
    let (endpoint, tls_dir) = (endpoint.expect("an address"), tls_dir.expect("a folder"));
    assert_eq!(run(&["set", "k", "v", "--endpoints", endpoint, "--tls-dir", tls_dir]).code, 0);
    assert_eq!(run(&["get", "k", "--endpoints", endpoint]).code, 5);
    let [stranger, user] = [false, true].map(|is_user| metrics_page(endpoint, Path::new(tls_dir), is_user));
    assert!(stranger.starts_with("HTTP/1.1 401 ") && !stranger.contains("mokv_store_keys"), "{stranger}");
    assert!(user.starts_with("HTTP/1.1 200 ") && user.contains("mokv_store_keys 1"), "{user}");
    let shown = run(&["cert", "show", endpoint, "-o", "json"]);
    let shown: Value = serde_json::from_str(&shown.out).expect("JSON");
    assert_eq!((&shown[0]["user"], &shown[0]["issuer"]), (&"node-0".into(), &"mokv dev".into()));
    dev.kill().expect("a process");
    dev.wait().expect("a process");
}

#[test]
fn users_survive_restore_and_passwords_are_not_logged() {
    const PASSWORD: &str = "correct horse";
    let dir = directory();
    let certs = Certs::new(dir.path(), "ca");
    let node_dir = certs.make(&["create-node", "node"]);
    let (audit, snapshot) = (dir.path().join("audit.jsonl"), dir.path().join("backup"));
    let [audit, snapshot] = [&audit, &snapshot].map(|path| path.to_str().expect("UTF-8"));
    let more = ["--tls-dir", &node_dir, "--audit-log", audit, "--log-level", "debug"];
    let server =
        Server::start_at(free_ports(3), &dir.path().join("data"), &[&["--bootstrap"], &more[..]].concat(), &[]);
    wait_until("the node is ready", || server.is_ready());
    let as_node = |server: &Server, args: &[&str]| server.ask(&[args, &["--tls-dir", &node_dir]].concat());
    let done = |args: &[&str], stdin: &[u8]| {
        let args = [args, &["--tls-dir", &node_dir, "--endpoints", server.endpoint()]].concat();
        let ended = run_with_stdin(&args, stdin);
        assert_eq!(ended.code, 0, "{}", ended.err);
    };
    done(&["user", "add", "alice", "--role", "root"], PASSWORD.as_bytes());
    done(&["auth", "enable", "--report-only"], b"");
    let app = certs.make(&["create-client", "app"]);
    assert_eq!(server.ask(&["set", "k", "v", "--tls-dir", &app]).code, 0, "nothing is refused yet");
    let enabled = server.ask(&["auth", "enable", "--tls-dir", &app]);
    assert_eq!(enabled.code, 0, "the command succeeds although its caller loses access: {}", enabled.err);
    assert_eq!(server.ask(&["set", "k", "w", "--tls-dir", &app]).code, 5);
    let ca = certs.0.join("ca.crt");
    let as_alice = |server: &Server, password: &str, args: &[&str]| {
        let user = format!("alice:{password}");
        server.ask(&[args, &["--cacert", ca.to_str().expect("UTF-8"), "--user", &user]].concat())
    };
    let status = as_alice(&server, PASSWORD, &["auth", "status", "-o", "json"]);
    let status: Value = serde_json::from_str(&status.out).unwrap_or_else(|_| panic!("{}", status.err));
    assert_eq!(
        (&status["permissions"], &status["user"], &status["roles"][0]),
        (&"on".into(), &"alice".into(), &"root".into())
    );
    assert_eq!(as_alice(&server, "wrong horse", &["get", "k"]).code, 5);
    assert_eq!(as_node(&server, &["snapshot", "save", snapshot]).code, 0);
    let said = server.stop_and_say();

    let noted = fs::read_to_string(audit).expect("an audit log");
    let events: Vec<Value> = noted.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let has = |user: &str, call: &str, result: &str| {
        events.iter().any(|event| event["user"] == user && event["call"] == call && event["result"] == result)
    };
    assert!(has("alice", "log in", "ok") && has("alice", "log in", "refused"), "{noted}");
    assert!(
        has("(a node)", "change access", "ok") && has("(a node)", "mokv.cluster.v1.Cluster/SaveSnapshot", "ok"),
        "{noted}"
    );
    assert!(events.iter().any(|event| event["user"] == "app" && event["result"] == "would be refused"), "{noted}");
    for text in [&noted, &said] {
        assert!(!text.contains("horse") && !text.contains("argon2"), "a secret in: {text}");
    }

    let restored = dir.path().join("restored");
    let ended = run(&["snapshot", "restore", snapshot, "--data-dir", restored.to_str().expect("UTF-8"), "--name", "n"]);
    assert_eq!(ended.code, 0, "{}", ended.err);
    let server = Server::start_at(free_ports(3), &restored, &more, &[]);
    wait_until("the node is ready", || server.is_ready());
    let read = as_alice(&server, PASSWORD, &["get", "k"]);
    assert_eq!((read.code, read.out.trim()), (0, "v"), "{}", read.err);
    assert_eq!(server.ask(&["get", "k", "--tls-dir", &app]).code, 5, "permissions are on there, too");
    server.stop();
}

/// Extracts the subcommand names from `--help` output.
fn subcommands(help: &str) -> Vec<String> {
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| line.starts_with("  "));
    let names = listed.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    names.filter(|name| *name != "help").map(str::to_owned).collect()
}

#[test]
fn help_does_not_leak_secrets() {
    const KEY: &str = "c2VjcmV0LWMyVmpjbVYwLTE2MTYxNjE2MTYxNjE2MTY=";
    const SECRETS: [(&str, &str); 3] =
        [("MOKV_USER", "alice:rosebud"), ("MOKV_PASSWORD", "rosebud"), ("MOKV_ENCRYPT_KEY", KEY)];
    let shown = |args: &[&str]| {
        let output = mokv(args).envs(SECRETS).output().expect("mokv");
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8(text).expect("UTF-8");
        assert!(!text.contains("rosebud") && !text.contains(KEY), "{args:?}: {text}");
        text
    };
    // The overview lists the commands in groups, separated by commas.
    let overview = shown(&["--help"]);
    let rows = overview.lines().filter_map(|line| line.strip_prefix("  ").or(line.strip_prefix("Tools: ")));
    let names = rows.filter_map(|row| row.split("  ").next()).flat_map(|row| row.split(", "));
    let mut commands: Vec<_> = names.map(|name| vec![name.to_owned()]).collect();
    let mut count = 0;
    while let Some(command) = commands.pop() {
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let help = shown(&[&command[..], &["--help"]].concat());
        shown(&[&command[..], &["-h"]].concat());
        commands.extend(
            subcommands(&help)
                .into_iter()
                .map(|name| command.iter().map(|&word| word.to_owned()).chain([name]).collect::<Vec<String>>()),
        );
        count += 1;
    }
    assert!(count > 50, "{count} commands");
    for args in [
        &["man"][..],
        &["man", "get"],
        &["completion", "zsh"],
        &["completion", "bash"],
        &["config", "-o", "json"],
        // These commands fail because login requires TLS. The error message must not leak the password.
        &["get", "k"],
        &["get", "k", "--user", "bob:secret"],
    ] {
        shown(args);
    }
}
