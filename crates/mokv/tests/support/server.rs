//! Runs a single node.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::Stdio;

use rustix::process::Signal;
use tempfile::TempDir;

use super::child::{Command, Killed};
use super::command::{Ended, mokv_under, run};
use super::ports::free_ports;
use super::shell::Running;
use super::wait::{WAIT_MAX, wait_until};

/// Builds the command of a node that listens on `host`, with the given gRPC, gossip and metrics ports. The node exits
/// when its standard input is closed, so it cannot outlive the test. See [`mokv_under`] for `wrapper`.
pub(crate) fn serve(wrapper: &[&str], host: &str, [rpc, gossip, metrics]: [u16; 3], data_dir: &Path) -> Command {
    let mut command = mokv_under(wrapper, &["serve", "--exit-with-stdin"]);
    command.stdin(Stdio::piped()).args([
        format!("--bind-addr={host}:{gossip}"),
        format!("--rpc-port={rpc}"),
        format!("--metrics-port={metrics}"),
        format!("--data-dir={}", data_dir.display()),
    ]);
    command
}

/// A `mokv serve` process. The process is killed when this value is dropped.
pub(crate) struct Server {
    pub(crate) child: Killed,
    pub(crate) endpoint: String,
    _dir: Option<TempDir>,
}

impl Server {
    /// Bootstraps a single-node cluster and waits until it accepts connections.
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let server = Self::start_with(&dir.path().join("data"), &["--bootstrap"], &[]);
        Self { _dir: Some(dir), ..server }
    }

    /// Starts a node with the given data directory and waits until it accepts connections.
    pub(crate) fn start_on(data_dir: &Path) -> Self {
        Self::start_with(data_dir, &[], &[])
    }

    pub(crate) fn start_with(data_dir: &Path, more: &[&str], variables: &[(&str, &str)]) -> Self {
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
        let endpoint = format!("127.0.0.1:{}", port + 1);
        let mut command = serve(&[], "127.0.0.1", [port + 1, port, port + 2], data_dir);
        command.args(name.into_iter().flat_map(|name| ["--node-name", name])).args(more);
        let mut child = Killed::spawn(command.envs(variables.iter().copied()));
        // The node opens its ports one after the other, so one open port says nothing about the next.
        let listens = || (port + 1..=port + 2).all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok());
        wait_until("the node listens or has ended", || listens() || child.try_wait().expect("mokv").is_some());
        if let Some(status) = child.try_wait().expect("mokv") {
            panic!("the node ended, {status}: {}", Self::end(child).err);
        }
        Self { child, endpoint, _dir: None }
    }

    pub(crate) fn ask(&self, args: &[&str]) -> Ended {
        run(&[args, &["--endpoints", &self.endpoint][..]].concat())
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn say(&self, args: &[&str]) -> String {
        let ended = self.ask(args);
        assert_eq!(ended.code, 0, "{args:?}: {}", ended.err);
        ended.out
    }

    /// Starts a command in the background. Its lines are those of standard output and standard error.
    pub(crate) fn begin(&self, args: &[&str]) -> Running {
        Running::start(args, &[("MOKV_ENDPOINTS", &self.endpoint), ("MOKV_TIMEOUT", "2s")])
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
        self.child.signal(signal);
    }

    pub(crate) fn end(child: Killed) -> Ended {
        child.wait_with_output().expect("mokv").into()
    }
}
