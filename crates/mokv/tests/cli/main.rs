//! End-to-end tests that run the `mokv` binary.

#![allow(missing_docs)]

mod audit;
mod backup;
mod backup_repair;
mod bench;
mod certs;
mod cluster;
mod commands;
mod config;
mod connection;
mod data;
mod dev;
mod formats;
mod from_etcd;
mod habits;
mod leave;
mod locks;
mod names;
mod other_cluster;
mod processes;
mod restore;
mod serve;
mod silent;
mod switch;
mod terminal;
mod tls;
mod traces;
mod undo;
mod unreachable;

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for waiting on a condition. It is generous because other tests may be loading the machine.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Builds a `mokv` command with an empty environment and captured output.
fn mokv(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mokv"));
    command.args(args).env_clear().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The exit code and output of a finished command.
struct Ended {
    code: i32,
    out: String,
    err: String,
}

impl From<Output> for Ended {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
        Self { code: output.status.code().expect("an exit code"), out: text(output.stdout), err: text(output.stderr) }
    }
}

/// Polls `reached` until it returns `true`. Panics after `WAIT_MAX`.
fn wait_until(what: &str, mut reached: impl FnMut() -> bool) {
    let started = Instant::now();
    while !reached() {
        assert!(started.elapsed() < WAIT_MAX, "timed out waiting until: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn run(args: &[&str]) -> Ended {
    mokv(args).output().expect("mokv").into()
}

fn run_with_stdin(args: &[&str], stdin: &[u8]) -> Ended {
    let mut child = mokv(args).stdin(Stdio::piped()).spawn().expect("mokv");
    // Ignore write errors, because a command that fails early does not read all of its input.
    drop(child.stdin.take().expect("stdin").write_all(stdin));
    child.wait_with_output().expect("mokv").into()
}

/// Port range for test nodes. It is below the ephemeral range, so outgoing connections cannot take a port before a node
/// binds it.
const PORTS: Range<u16> = 20_000..30_000;

/// Reserves `count` consecutive free ports and returns the first. Each call returns a different range.
fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let ports = PORTS.end - PORTS.start;
    // Derive the starting port from the process ID to avoid collisions with concurrent test runs.
    let begin = u16::try_from(std::process::id() % u32::from(ports)).expect("a place");
    loop {
        let first = PORTS.start + (begin + NEXT.fetch_add(count, Ordering::Relaxed)) % ports;
        let is_free = |port| {
            let address = (Ipv4Addr::LOCALHOST, port);
            TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
        };
        if (first..first + count).all(is_free) {
            return first;
        }
    }
}

fn free_port() -> u16 {
    free_ports(1)
}
