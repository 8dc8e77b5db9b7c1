//! Supervises one node process for `mokv dev` and restarts it when it exits.
//!
//! The node's standard input is a pipe that is never written to. The node shuts down cleanly when the pipe is closed,
//! so it also stops if `mokv dev` is killed.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{env, io};

use mokv_cli::exit::Failure;
use mokv_cli::output::note;
use mokv_raft::identity;
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::plan::NodePlan;
use crate::runtime::WORKER_THREADS;

/// Delay before restarting a node, to avoid a tight crash loop.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for a node to shut down before it is killed. This is longer than the node's own grace period (10 s by
/// default).
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Lifecycle phase of the local cluster. Determines what happens when a node exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The cluster is starting. If a node exits with an error, startup is aborted, because a restart would hit the same
    /// error.
    Forming,
    /// The cluster is running. Nodes that exit are restarted, unless they have left the cluster.
    Running,
    /// The cluster is shutting down.
    Stopping,
}

/// Runs one node process and restarts it when it exits.
#[derive(Debug)]
pub(super) struct Supervisor {
    pub(super) node: NodePlan,
    pub(super) phase: watch::Receiver<Phase>,
    /// Publishes the node's current process ID, or `None` while the node is not running.
    pub(super) pid: watch::Sender<Option<u32>>,
}

impl Supervisor {
    /// Keeps the node running until the cluster enters [`Phase::Stopping`].
    ///
    /// Fails if the process cannot be spawned, or if it exits with an error while the cluster is forming.
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        let mut is_restart = false;
        loop {
            let (mut child, stdin_pipe) =
                spawn(&self.node).map_err(|error| Failure::error(format!("{}: {error}", self.node.name)))?;
            self.pid.send_replace(child.id());
            if is_restart {
                note(format_args!("{} restarted with pid {}", self.node.name, child.id().unwrap_or_default()));
            }
            let status = tokio::select! {
                biased;
                () = stopping(&mut self.phase) => return stop(child, stdin_pipe).await,
                status = child.wait() => status.map_err(Failure::error)?,
            };
            self.pid.send_replace(None);
            if *self.phase.borrow() == Phase::Forming && status.code().is_some_and(|code| code != 0) {
                return Err(Failure::error(format!("{} failed to start: {}", self.node.name, last_error(&self.node))));
            }
            if self.node.data_dir.join(identity::LEFT).exists() {
                note(format_args!("{} has left the cluster and will not be restarted", self.node.name));
                stopping(&mut self.phase).await;
                return Ok(());
            }
            note(format_args!("{} {}; restarting it in 1 second", self.node.name, end_of(status)));
            tokio::select! {
                biased;
                () = stopping(&mut self.phase) => return Ok(()),
                () = sleep(RESTART_PAUSE) => is_restart = true,
            }
        }
    }
}

/// Returns the number of worker threads per node. The CPUs are divided among the nodes to avoid oversubscribing the
/// machine.
fn workers(nodes: usize) -> usize {
    std::thread::available_parallelism().map_or(1, |processors| (processors.get() / nodes).max(1))
}

/// Spawns the node process and returns it with its stdin pipe. Closing the pipe stops the node.
fn spawn(node: &NodePlan) -> io::Result<(Child, Option<ChildStdin>)> {
    let log = OpenOptions::new().append(true).create(true).open(&node.log_file)?;
    let mut child = command(node, log)?.spawn()?;
    // Take stdin out of `child`. Otherwise `Child::wait` would close the pipe, which would stop the node.
    let stdin_pipe = child.stdin.take();
    Ok((child, stdin_pipe))
}

fn command(node: &NodePlan, log: File) -> io::Result<Command> {
    let threads = env::var(WORKER_THREADS).unwrap_or_else(|_| workers(node.expect.into()).to_string());
    let mut command = Command::from(mokv_cli::process::program::own_command()?);
    command
        .args(["serve", "--exit-with-stdin", "--node-name", &node.name])
        .arg("--data-dir")
        .arg(&node.data_dir)
        .args(["--bind-addr", &format!("127.0.0.1:{}", node.gossip_port)])
        .args(["--rpc-port", &node.rpc_port.to_string()])
        .args(["--metrics-port", &node.metrics_port.to_string()])
        .args(node.redis_port.map(|port| format!("--redis-port={port}")))
        .args(["--advertise-addr", &node.rpc_addr()])
        .args(["--bootstrap-expect", &node.expect.to_string(), "--retry-join", &node.join_addrs])
        .env(WORKER_THREADS, threads)
        // Do not inherit variables that the user may have set for a standalone node.
        .env_remove("MOKV_CONFIG_FILE")
        .env_remove("MOKV_BOOTSTRAP")
        .env_remove("MOKV_TLS_DIR")
        .env_remove("MOKV_CLUSTER_KEY_FILE")
        .env_remove("MOKV_REDIS_PORT")
        .args(node.tls_dir.iter().flat_map(|dir| [OsStr::new("--tls-dir"), dir.as_os_str()]))
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Use a separate process group so that Ctrl-C reaches only `mokv dev`, which then stops the nodes.
        .process_group(0)
        .kill_on_drop(true);
    Ok(command)
}

async fn stopping(phase: &mut watch::Receiver<Phase>) {
    // Treat a dropped sender as a shutdown request.
    drop(phase.wait_for(|phase| *phase == Phase::Stopping).await);
}

async fn stop(mut child: Child, stdin_pipe: Option<ChildStdin>) -> Result<(), Failure> {
    drop(stdin_pipe);
    match timeout(STOP_TIMEOUT, child.wait()).await {
        Ok(ended) => ended.map(drop).map_err(Failure::error),
        Err(_) => child.kill().await.map_err(Failure::error),
    }
}

fn end_of(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(0)) => "stopped".to_owned(),
        (None, code) => format!("exited with code {}", code.unwrap_or_default()),
    }
}

/// Returns the node's last logged error (or its last log line), followed by the path of the log file.
fn last_error(node: &NodePlan) -> String {
    let log = fs::read(&node.log_file).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let last = log.lines().rev().find(|line| line.starts_with("error: ")).or(log.lines().last()).unwrap_or_default();
    format!("{} (see {})", last.trim_start_matches("error: "), node.log_file.display())
}
