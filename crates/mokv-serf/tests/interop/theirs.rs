//! Runs HashiCorp's `serf` agent as a child process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicU8, Ordering};

use mokv_test_features::process::{Command, Killed};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::interop::eventually;

/// Name of HashiCorp's Serf executable, which is looked up in `PATH`.
const PROGRAM: &str = "serf";

/// Gossip port of the test nodes. The nodes can share a port number because each has its own loopback address.
const PORT: u16 = 7946;

const RPC_PORT: u16 = 7373;

/// Returns `true` if `serf` is installed. If not, prints that `test` is skipped, or panics if `REQUIRE_TOOLS=1` is
/// set.
#[must_use]
pub(crate) fn here(test: &str) -> bool {
    if Command::new(PROGRAM).arg("version").output().is_ok_and(|output| output.status.success()) {
        return true;
    }
    let line = format!("SKIPPED: {test}: no serf: apt-get install serf");
    // Write directly to stderr, because the test harness hides `eprintln!` output from passing tests. A failed write
    // should not fail the test.
    drop(writeln!(io::stderr(), "interop: {line}"));
    assert!(std::env::var_os("REQUIRE_TOOLS").is_none_or(|value| value != "1"), "{line}");
    false
}

/// Returns a loopback address that is unique within this process. The address includes part of the process ID, so
/// collisions with other test processes are unlikely.
pub(crate) fn fresh_addr() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    let host = NEXT.fetch_add(1, Ordering::Relaxed);
    assert!(host < u8::MAX, "more nodes than addresses");
    SocketAddr::new(Ipv4Addr::new(127, 64 | (high & 0x3f), low, host).into(), PORT)
}

/// One entry in the output of `serf members`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) addr: String,
    pub(crate) status: String,
    pub(crate) tags: BTreeMap<String, String>,
    /// The minimum, maximum and current protocol version, in that order.
    pub(crate) protocol: [u64; 3],
}

/// A running `serf agent` process. Dropping this value kills the process, and prints the end of its log if the test has
/// failed.
pub(crate) struct Theirs {
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    rpc_addr: SocketAddr,
    child: Killed,
    log: PathBuf,
    _dir: TempDir,
}

impl Theirs {
    pub(crate) fn start(name: &str, args: &[&str]) -> Self {
        Self::start_at(fresh_addr(), name, args)
    }

    /// Starts a `serf agent` at `addr` and waits until it responds to commands.
    pub(crate) fn start_at(addr: SocketAddr, name: &str, args: &[&str]) -> Self {
        let rpc_addr = match addr {
            SocketAddr::V4(addr) => SocketAddr::new((*addr.ip()).into(), RPC_PORT),
            // Use a unique IPv4 address for RPC, because all IPv6 nodes share one loopback address.
            SocketAddr::V6(_) => SocketAddr::new(fresh_addr().ip(), RPC_PORT),
        };
        let dir = tempfile::tempdir().expect("directory");
        let log = dir.path().join("log");
        let output = File::create(&log).expect("log");
        let child = Command::new(PROGRAM)
            .arg("agent")
            .args([format!("-node={name}"), format!("-bind={addr}"), format!("-rpc-addr={rpc_addr}")])
            .arg("-log-level=debug")
            .args(args)
            .stdout(output.try_clone().expect("log"))
            .stderr(output)
            .spawn()
            .expect("serf");
        let mut theirs = Self { name: name.to_owned(), addr, rpc_addr, child, log, _dir: dir };
        eventually("serf answers", || {
            if let Some(status) = theirs.child.try_wait().expect("wait") {
                panic!("serf ended: {status}");
            }
            theirs.try_run("info", &[])
        });
        theirs
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self) {
        self.child.kill().expect("kill");
        self.child.wait().expect("wait");
    }

    /// Waits for the process to exit on its own and returns the exit status.
    pub(crate) fn exit(&mut self) -> ExitStatus {
        eventually("serf ends", || self.child.try_wait().expect("wait").ok_or("still running"))
    }

    /// Runs a `serf` subcommand against this agent. Returns stdout on success, or the exit status and all output on
    /// failure.
    pub(crate) fn try_run(&self, command: &str, args: &[&str]) -> Result<String, String> {
        let output = Command::new(PROGRAM)
            .arg(command)
            .arg(format!("-rpc-addr={}", self.rpc_addr))
            .args(args)
            .output()
            .map_err(|error| error.to_string())?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            Ok(said)
        } else {
            Err(format!("serf {command}: {}: {said}{}", output.status, String::from_utf8_lossy(&output.stderr)))
        }
    }

    /// Runs a `serf` subcommand and returns its stdout. Panics if the command fails.
    #[track_caller]
    pub(crate) fn run(&self, command: &str, args: &[&str]) -> String {
        self.try_run(command, args).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the parsed output of `serf members`, keyed by node name.
    pub(crate) fn members(&self) -> Result<BTreeMap<String, Listed>, String> {
        let said = self.try_run("members", &["-format=json"])?;
        let said: Value = serde_json::from_str(&said).map_err(|error| error.to_string())?;
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let member = |member: &Value| {
            let protocol = ["min", "max", "version"].map(|field| member["protocol"][field].as_u64().expect("a number"));
            let tags = member["tags"].as_object().expect("tags");
            let tags = tags.iter().map(|(tag, value)| (tag.clone(), text(value))).collect();
            let listed = Listed { addr: text(&member["addr"]), status: text(&member["status"]), tags, protocol };
            (text(&member["name"]), listed)
        };
        Ok(said["members"].as_array().expect("members").iter().map(member).collect())
    }

    /// Returns the `serf members` entry for the named member, if there is one.
    pub(crate) fn member(&self, name: &str) -> Option<Listed> {
        self.members().ok()?.remove(name)
    }

    /// Waits until the agent lists the named member with the given status.
    pub(crate) fn sees(&self, name: &str, status: &str) -> Listed {
        eventually(&format!("{} sees {name} {status}", self.name), || {
            let members = self.members()?;
            members.get(name).filter(|member| member.status == status).cloned().ok_or_else(|| format!("{members:?}"))
        })
    }

    /// Returns the current contents of the agent's log file.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).expect("log")).into_owned()
    }

    /// Waits until the agent's log contains the given text.
    pub(crate) fn logs(&self, what: &str) {
        eventually(&format!("{} logs {what}", self.name), || {
            if self.log().contains(what) { Ok(()) } else { Err("not yet") }
        });
    }

    /// Returns all warning and error lines in the agent's log.
    pub(crate) fn complaints(&self) -> Vec<String> {
        let complains = |line: &&str| line.contains("[WARN]") || line.contains("[ERR]");
        self.log().lines().filter(complains).map(str::to_owned).collect()
    }
}

impl Drop for Theirs {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().filter(|line| !line.contains("agent.ipc")).collect();
            eprintln!("--- {} logged last:\n{}", self.name, lines[lines.len().saturating_sub(60)..].join("\n"));
        }
    }
}
