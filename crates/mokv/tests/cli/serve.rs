use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{Ended, WAIT_MAX, free_ports, mokv, run, wait_until};

/// A `mokv serve` process. The process shuts down when this value is dropped.
pub(crate) struct Server {
    child: Child,
    endpoint: String,
    _dir: Option<TempDir>,
}

impl Server {
    /// Bootstraps a single-node cluster and waits until it accepts connections.
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let server = Self::start_with(&dir.path().join("data"), &["--bootstrap"], &[]);
        Self { _dir: Some(dir), ..server }
    }

    /// Starts a node with the given data directory and waits until it accepts connections.
    pub(crate) fn start_on(data_dir: &Path) -> Self {
        Self::start_with(data_dir, &[], &[])
    }

    fn start_with(data_dir: &Path, more: &[&str], variables: &[(&str, &str)]) -> Self {
        Self::start_at(free_ports(3), data_dir, more, variables)
    }

    /// Starts a node that uses `port` for gossip, `port + 1` for gRPC and `port + 2` for metrics.
    pub(crate) fn start_at(port: u16, data_dir: &Path, more: &[&str], variables: &[(&str, &str)]) -> Self {
        Self::start_named(Some("n"), port, data_dir, more, variables)
    }

    /// Starts a node with the given name. If `name` is `None`, the node uses the host name.
    pub(crate) fn start_named(
        name: Option<&str>,
        port: u16,
        data_dir: &Path,
        more: &[&str],
        variables: &[(&str, &str)],
    ) -> Self {
        let [gossip, endpoint] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let mut command = mokv(&["serve", "--exit-with-stdin", "--bind-addr", &gossip]);
        command.args(name.into_iter().flat_map(|name| ["--node-name", name]));
        command.args(["--rpc-port", &(port + 1).to_string(), "--metrics-port", &(port + 2).to_string()]);
        command.arg("--data-dir").arg(data_dir).args(more);
        command.envs(variables.iter().copied());
        let mut child = command.stdin(Stdio::piped()).spawn().expect("mokv");
        wait_until("the node listens or has ended", || {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port + 1)).is_ok() || child.try_wait().expect("mokv").is_some()
        });
        if let Some(status) = child.try_wait().expect("mokv") {
            panic!("the node ended, {status}: {}", Self::end(child).err);
        }
        Self { child, endpoint, _dir: None }
    }

    pub(crate) fn ask(&self, args: &[&str]) -> Ended {
        run(&[args, &["--endpoints", &self.endpoint][..]].concat())
    }

    /// Stops the node and asserts that it exits with code 0.
    pub(crate) fn stop(self) {
        self.stop_and_say();
    }

    /// Stops the node, asserts that it exits with code 0, and returns its log output.
    pub(crate) fn stop_and_say(self) -> String {
        let ended = Self::end(self.child);
        assert_eq!(ended.code, 0, "{}", ended.err);
        ended.err
    }

    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.probe("/readyz").starts_with("HTTP/1.1 200 ")
    }

    /// Sends a GET request to the node's metrics port and returns the raw HTTP response.
    pub(crate) fn probe(&self, path: &str) -> String {
        let port: u16 = self.endpoint.rsplit_once(':').expect("a port").1.parse().expect("a number");
        let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, port + 1)).expect("a listener");
        connection.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
        write!(connection, "GET {path} HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n").expect("write");
        let mut answer = String::new();
        connection.read_to_string(&mut answer).expect("an answer");
        answer
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a signal");
    }

    fn end(child: Child) -> Ended {
        child.wait_with_output().expect("mokv").into()
    }
}

#[test]
fn a_signal_stops_the_server_cleanly() {
    for signal in [Signal::TERM, Signal::INT] {
        let mut server = Server::start();
        // Keep stdin open. Otherwise `wait_with_output` would close it, which stops the server even without a signal.
        let stdin = server.child.stdin.take();
        server.signal(signal);
        let ended = Server::end(server.child);
        assert_eq!(ended.code, 0, "{}", ended.err);
        drop(stdin);
    }
}

#[test]
fn closing_stdin_stops_server() {
    let mut server = Server::start();
    server.child.stdin.as_mut().expect("stdin").write_all(b"what is written does not matter").expect("write");
    let ended = Server::end(server.child);
    assert_eq!(ended.code, 0, "{}", ended.err);
}

#[cfg(target_os = "linux")]
#[test]
fn only_the_server_turns_off_huge_pages() {
    let setting = |status: &str| status.lines().find(|line| line.starts_with("THP_enabled")).map(str::to_owned);
    let setting_of = |pid: u32| setting(&fs::read_to_string(format!("/proc/{pid}/status")).expect("a status"));
    let server = Server::start();
    wait_until("the node is ready", || server.is_ready());
    assert_ne!(setting_of(server.child.id()).as_deref(), Some("THP_enabled:\t1"));
    let locked = run(&["lock", "--endpoints", server.endpoint(), "name", "--", "cat", "/proc/self/status"]);
    assert_eq!(locked.code, 0, "{}", locked.err);
    assert_eq!(setting(&locked.out), setting_of(std::process::id()), "a command under `mokv lock` is not affected");
    server.stop();
}

#[test]
fn notifies_systemd() {
    let dir = tempfile::tempdir().expect("directory");
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
    let path = path.to_str().expect("UTF-8");
    let variables = [("NOTIFY_SOCKET", path), ("WATCHDOG_USEC", "200000")];
    let mut server = Server::start_with(&dir.path().join("data"), &["--bootstrap"], &variables);
    let wait_for = |said: &str| {
        let mut message = [0; 1024];
        loop {
            let length = socket
                .recv(&mut message)
                .unwrap_or_else(|error| panic!("the notification {said} was not received: {error}"));
            if String::from_utf8_lossy(&message[..length]).lines().any(|line| line == said) {
                return;
            }
        }
    };
    wait_for("READY=1");
    for _ in 0..3 {
        wait_for("WATCHDOG=1");
    }
    let stdin = server.child.stdin.take();
    server.signal(Signal::TERM);
    wait_for("STOPPING=1");
    server.stop();
    drop(stdin);
}

/// Simulates a pod whose DNS name does not resolve until after it has started.
#[test]
fn probes_are_answered_while_the_node_waits_for_its_own_address() {
    let dir = tempfile::tempdir().expect("directory");
    // `a..b` is not a valid host name, so resolving it fails without a DNS query.
    let server = Server::start_with(&dir.path().join("data"), &["--bootstrap", "--advertise-addr", "a..b:8400"], &[]);
    assert!(server.probe("/livez").starts_with("HTTP/1.1 200 "));
    let readiness = server.probe("/readyz");
    assert!(readiness.starts_with("HTTP/1.1 503 ") && readiness.contains("a..b:"), "{readiness}");
    assert!(readiness.ends_with(" does not resolve yet\n"), "{readiness}");
    server.stop();
}

/// The node must keep working if its log reader hangs or exits, or if the log disk is full.
#[test]
fn broken_log_output_does_not_block_node() {
    // `/dev/full` exists only on Linux, so fall back to `/dev/null` elsewhere.
    let full = || fs::File::options().write(true).open("/dev/full").map_or_else(|_| Stdio::null(), Stdio::from);
    type Fate = fn(&mut Child);
    let logs: [(&str, Fate, &dyn Fn() -> Stdio); 3] = [
        ("hangs", |_| {}, &Stdio::piped),
        ("is gone", |child| drop(child.stderr.take()), &Stdio::piped),
        ("has no room", |_| {}, &full),
    ];
    for (what, become_of, log) in logs {
        let dir = tempfile::tempdir().expect("directory");
        let port = free_ports(3);
        let [gossip, endpoint] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
        let mut command = mokv(&["serve", "--bootstrap", "--log-level", "trace", "--bind-addr", &gossip]);
        command.args(["--rpc-port", &(port + 1).to_string(), "--metrics-port", &(port + 2).to_string()]);
        let mut child = command.arg("--data-dir").arg(dir.path()).stderr(log()).spawn().expect("mokv");
        become_of(&mut child);
        // Generate enough log output to overflow the pipe buffer.
        wait_until("the node serves", || run(&["set", "k", "v", "--endpoints", &endpoint]).code == 0);
        for n in 0..100 {
            let written = run(&["set", &format!("k{n}"), "v", "--endpoints", &endpoint]);
            assert_eq!(written.code, 0, "the log {what}: {}", written.err);
        }
        kill_process(Pid::from_child(&child), Signal::TERM).expect("a signal");
        wait_until("the node stops", || child.try_wait().expect("mokv").is_some());
        assert_eq!(child.wait().expect("mokv").code(), Some(0), "the log {what}");
    }
}

/// Creates the directories of an etcd member below `dir`.
fn put_etcd_data(dir: &Path) {
    for part in ["member/snap", "member/wal"] {
        fs::create_dir_all(dir.join(part)).expect("a directory");
    }
    fs::write(dir.join("member/snap/db"), "keys").expect("written");
}

#[test]
fn a_new_node_refuses_the_data_directory_of_etcd() {
    let volume = tempfile::tempdir().expect("directory");
    let etcd_dir = volume.path().join("default.etcd");
    put_etcd_data(&etcd_dir);
    fs::create_dir(etcd_dir.join("data")).expect("a directory");
    for data_dir in [&etcd_dir, &etcd_dir.join("member"), &etcd_dir.join("data"), volume.path()] {
        let entries = || fs::read_dir(data_dir).expect("a directory").count();
        let (before, port) = (entries(), free_ports(3));
        let ports = format!("--bind-addr 127.0.0.1:{port} --rpc-port {} --metrics-port {}", port + 1, port + 2);
        // Standard input is empty, so a node that does start stops at once with exit code 0.
        let mut command = mokv(&["serve", "--bootstrap", "--exit-with-stdin", "--data-dir"]);
        let ended = Ended::from(command.arg(data_dir).args(ports.split(' ')).output().expect("mokv"));
        assert_eq!(ended.code, 2, "{}: {}", data_dir.display(), ended.err);
        assert!(ended.err.contains("mokv import --from-etcd"), "{}", ended.err);
        assert_eq!(entries(), before, "the node should not write to {}", data_dir.display());
    }
}

#[test]
fn a_node_that_already_lives_beside_etcd_data_starts_with_a_warning() {
    let volume = tempfile::tempdir().expect("directory");
    let server = Server::start_with(volume.path(), &["--bootstrap"], &[]);
    assert_eq!(server.ask(&["set", "k", "v"]).code, 0);
    server.stop();
    put_etcd_data(volume.path());
    let server = Server::start_on(volume.path());
    assert_eq!(server.ask(&["get", "k"]).out, "v");
    assert!(server.stop_and_say().contains("mokv import --from-etcd"));

    let shared = tempfile::tempdir().expect("directory");
    put_etcd_data(&shared.path().join("default.etcd"));
    let beside = Server::start_with(&shared.path().join("data"), &["--bootstrap"], &[]);
    assert!(beside.stop_and_say().contains("mokv import --from-etcd"));
}
