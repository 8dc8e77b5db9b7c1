//! A test node that can be killed and restarted with the same data directory and addresses.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use mokv_client::messages::StatusResponse;
use mokv_client::{Client, Error, KeyRange, Pair};
use rustix::process::Signal;

use crate::support::child::Killed;
use crate::support::ports::free_port;
use crate::support::server::serve;
use crate::support::wait::eventually;

/// Timeout for status and health checks. Kept short so that a hung node does not stall the test.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The data directory, addresses and process environment of a test node.
#[derive(Clone)]
pub(crate) struct Machine {
    pub(crate) data_dir: PathBuf,
    /// IP address to listen on. `ports` holds the gRPC, gossip and metrics ports, in that order.
    pub(crate) host: String,
    pub(crate) ports: [u16; 3],
    /// Wrapper command for the binary, such as `nsenter`. If empty, the binary is run directly.
    pub(crate) prefix: Vec<String>,
    pub(crate) env: Vec<(String, String)>,
}

impl Machine {
    /// Creates a configuration that listens on free localhost ports.
    pub(crate) fn local(data_dir: PathBuf) -> Self {
        let ports = [(); 3].map(|()| free_port());
        Self { data_dir, host: "127.0.0.1".into(), ports, prefix: Vec::new(), env: Vec::new() }
    }
}

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) place: Machine,
    settings: Vec<String>,
    output: PathBuf,
    /// Offset in the log file at which the current process's output starts.
    output_begin: u64,
    client: Client,
    probe: Client,
    child: Option<Killed>,
}

impl Node {
    /// Creates a node without starting it. Its log is written to a file in `dir`.
    pub(crate) fn new(name: String, place: Machine, settings: &[(&str, &str)], dir: &Path) -> Self {
        let client = Client::connect(&format!("{}:{}?routing=single", place.host, place.ports[0])).expect("address");
        Self {
            output: dir.join(format!("{name}.log")),
            output_begin: 0,
            settings: settings.iter().map(|(setting, value)| format!("--{setting}={value}")).collect(),
            probe: client.clone().with_timeout(PROBE_TIMEOUT),
            client,
            child: None,
            name,
            place,
        }
    }

    pub(crate) fn addr(&self) -> String {
        format!("{}:{}", self.place.host, self.place.ports[0])
    }

    pub(crate) fn start(&mut self, bootstrap: bool) {
        assert!(self.child.is_none(), "{} runs already", self.name);
        let output = File::options().create(true).append(true).open(&self.output).expect("output");
        self.output_begin = output.metadata().expect("output").len();
        let Machine { data_dir, host, ports, prefix, env } = &self.place;
        let mut command = serve(&Vec::from_iter(prefix.iter().map(String::as_str)), host, *ports, data_dir);
        command.args(["--node-name", &self.name]).args(&self.settings).args(bootstrap.then_some("--bootstrap"));
        self.child = Some(Killed::spawn(command.envs(env.iter().cloned()).stdout(Stdio::null()).stderr(output)));
    }

    pub(crate) fn runs(&self) -> bool {
        self.child.is_some()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().expect("running").id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.as_ref().expect("running").signal(signal);
    }

    /// Sends SIGKILL to the node and waits for it to exit.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.reap();
    }

    /// Waits for the process to exit and asserts that it was terminated by SIGKILL.
    pub(crate) fn reap(&mut self) {
        let status = self.child.take().expect("running").wait().expect("wait");
        assert_eq!(status.signal(), Some(Signal::KILL.as_raw()), "{} ended by itself: {status}", self.name);
    }

    /// Kills the process if it is still running, without checking its exit status.
    pub(crate) fn end(&mut self) {
        drop(self.child.take().expect("running"));
    }

    /// Waits for the process to exit and returns its exit status.
    pub(crate) async fn exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("running");
        let ended = eventually("the process ends", async || child.try_wait().expect("wait").ok_or("it runs")).await;
        drop(child);
        ended
    }

    /// Waits for the process to exit, asserts that the exit code is 1, and returns its final error message.
    pub(crate) async fn failure(&mut self) -> String {
        let status = self.exit().await;
        let said = self.said();
        assert_eq!(status.code(), Some(1), "{}: {status}: {said}", self.name);
        // Search backwards for the error line, because other threads may log more lines during shutdown.
        let last = said.lines().rfind(|line| line.starts_with("error: "));
        last.unwrap_or_else(|| panic!("{} exited without an error message: {said}", self.name)).to_owned()
    }

    /// Returns the node's log output since it was last started.
    pub(crate) fn said(&self) -> String {
        let all = fs::read(&self.output).expect("output");
        let own = &all[usize::try_from(self.output_begin).expect("length")..];
        String::from_utf8_lossy(own).into_owned()
    }

    /// Returns a client that connects only to this node.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) async fn status(&self) -> Result<StatusResponse, Error> {
        self.probe.status().await
    }

    /// Checks that the node serves a linearizable read within `PROBE_TIMEOUT`.
    pub(crate) async fn reads(&self) -> Result<(), Error> {
        self.probe.get("none").await.map(drop)
    }

    /// Returns all key-value pairs in this node's local state.
    pub(crate) async fn pairs(&self) -> Result<Vec<Pair>, Error> {
        self.client.list(KeyRange::all()).local().await?.all().await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.child.take());
        if std::thread::panicking() {
            self.output_begin = 0;
            let said = self.said();
            let lines: Vec<&str> = said.lines().collect();
            eprintln!("--- last log lines of {}:\n{}", self.name, lines[lines.len().saturating_sub(40)..].join("\n"));
        }
    }
}
