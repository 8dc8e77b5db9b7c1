use std::fs;
use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Stdio;

use rustix::process::Signal;

use crate::cli::{Ended, WAIT_MAX, free_ports, mokv, run, wait_until};
use crate::support::child::Killed;
use crate::support::server::Server;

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
#[cfg(target_os = "linux")]
fn small_budget_makes_the_allocator_return_memory_at_once() {
    for (budget, is_set) in [("256MiB", true), ("8GiB", false)] {
        let dir = tempfile::tempdir().expect("directory");
        let server = Server::start_with(dir.path(), &["--bootstrap", "--memory-budget", budget], &[]);
        let variables = fs::read_to_string(format!("/proc/{}/environ", server.child.id())).expect("the environment");
        assert_eq!(variables.contains("MIMALLOC_PURGE_DELAY=0"), is_set, "{budget}");
        server.stop();
    }
}

#[test]
fn notifies_systemd() {
    let dir = tempfile::tempdir().expect("directory");
    let path = dir.path().join("notify");
    assert_notifies(&UnixDatagram::bind(&path).expect("a socket"), path.to_str().expect("UTF-8"));
}

#[cfg(target_os = "linux")]
#[test]
fn notifies_systemd_at_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;

    let name = format!("mokv-test-{}", std::process::id());
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).expect("an address");
    assert_notifies(&UnixDatagram::bind_addr(&address).expect("a socket"), &format!("@{name}"));
}

fn assert_notifies(socket: &UnixDatagram, name: &str) {
    let dir = tempfile::tempdir().expect("directory");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
    let variables = [("NOTIFY_SOCKET", name), ("WATCHDOG_USEC", "200000")];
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
    type Fate = fn(&mut Killed);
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
        child.signal(Signal::TERM);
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
    put_etcd_data(&volume.path().join("old"));
    let server = Server::start_on(volume.path());
    assert_eq!(server.ask(&["get", "k"]).out, "v");
    assert!(server.stop_and_say().contains("mokv import --from-etcd"));

    let shared = tempfile::tempdir().expect("directory");
    put_etcd_data(&shared.path().join("default.etcd"));
    let beside = Server::start_with(&shared.path().join("data"), &["--bootstrap"], &[]);
    assert!(beside.stop_and_say().contains("mokv import --from-etcd"));
}

#[test]
fn join_address_that_does_not_resolve_is_named_and_not_called_joined() {
    let dir = tempfile::tempdir().expect("directory");
    // The resolver refuses a label of more than 63 characters without asking a name server.
    let host = "x".repeat(64);
    let join = format!("{host}:8401");
    let server = Server::start_with(dir.path(), &["--bootstrap", "--retry-join", &join], &[]);
    wait_until("the node gives up and forms a cluster", || server.is_ready());
    let log = server.stop_and_say();
    assert!(log.contains(&format!("the lookup of {host} failed")) && !log.contains("joined the gossip pool"), "{log}");
}
