//! Runs a local cluster with `mokv dev`.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::path::PathBuf;
use std::process::Stdio;

use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use super::child::{Killed, Pipe, child_of};
use super::command::{Ended, mokv, run_with_stdin};
use super::ports::free_ports;
use super::wait::wait_until;

/// Size of a port range. Each test cluster reserves one range for gRPC and gossip, and one for metrics.
pub(crate) const PORTS_EACH: u16 = 30;

/// A cluster run by `mokv dev`. Dropping it kills `mokv dev`, which makes the nodes exit.
pub(crate) struct Dev {
    pub(crate) child: Killed,
    /// Kept open so that `mokv dev` does not get a broken pipe when it prints.
    _stdout: BufReader<Pipe>,
    pub(crate) nodes: Vec<Value>,
    /// The folder of a client's certificate, if the cluster uses TLS.
    pub(crate) tls_dir: Option<PathBuf>,
}

impl Dev {
    /// Starts a three-node cluster and waits until it is ready.
    pub(crate) fn start(dir: &Path, port: u16) -> Self {
        Self::start_with(dir, [port, port + PORTS_EACH], 3, &[])
    }

    /// Starts `count` nodes from the given gRPC and metrics ports, and waits until they are ready.
    pub(crate) fn start_with(dir: &Path, [rpc, metrics]: [u16; 2], count: usize, more: &[&str]) -> Self {
        let mut command = mokv(&["dev", "--nodes", &count.to_string(), "-o", "json", "--rpc-port", &rpc.to_string()]);
        command.args(["--metrics-port", &metrics.to_string(), "--data-dir"]).arg(dir).args(more);
        let mut child = Killed::spawn(command.stderr(Stdio::inherit()));
        let mut stdout = BufReader::new(child.stdout.take().expect("stdout"));
        let mut line = String::new();
        stdout.read_line(&mut line).expect("a line");
        let ready: Value = serde_json::from_str(&line).expect("the cluster should start");
        let nodes = ready["nodes"].as_array().expect("nodes").clone();
        assert_eq!(nodes.len(), count);
        Self { child, _stdout: stdout, nodes, tls_dir: ready["tls_dir"].as_str().map(PathBuf::from) }
    }

    pub(crate) fn address(&self, node: usize) -> &str {
        self.nodes[node]["rpc_addr"].as_str().expect("an address")
    }

    pub(crate) fn endpoints(&self) -> String {
        (0..3).map(|node| self.address(node)).collect::<Vec<_>>().join(",")
    }

    /// Runs a `mokv` client command against the given endpoints.
    pub(crate) fn ask(&self, endpoints: &str, args: &[&str]) -> Ended {
        run_with_stdin(&[args, &["--endpoints", endpoints][..]].concat(), b"")
    }

    pub(crate) fn status(&self) -> Vec<Value> {
        let ended = self.ask(&self.endpoints(), &["status", "-o", "json"]);
        let status: Value = serde_json::from_str(&ended.out).expect("JSON");
        status.as_array().expect("nodes").clone()
    }

    /// Waits until all nodes are ready and have the same applied index and state hash.
    pub(crate) fn wait_until_whole(&self) {
        wait_until("three nodes are ready and equal", || {
            let status = self.status();
            let first = (&status[0]["applied_index"], &status[0]["state_hash"]);
            let is_whole =
                |node: &Value| node["ready"] == true && (&node["applied_index"], &node["state_hash"]) == first;
            status.len() == 3 && status.iter().all(is_whole)
        });
    }

    pub(crate) fn leader(&self) -> usize {
        let status = self.status();
        status.iter().position(|node| node["state"] == "leader").expect("a leader")
    }

    /// Sends SIGKILL to the node's current process.
    pub(crate) fn kill_node(&self, node: usize) {
        kill_process(child_of(self.child.id(), &format!("node-{node}")), Signal::KILL).expect("a signal");
    }

    pub(crate) fn stop(mut self, signal: Signal) {
        self.child.signal(signal);
        assert_eq!(self.child.wait().expect("mokv").code(), Some(0));
        for node in 0..self.nodes.len() {
            assert!(TcpStream::connect(self.address(node)).is_err(), "node-{node} still listens");
        }
    }
}

/// Reserves enough consecutive ports for one cluster and returns the first port.
pub(crate) fn cluster_ports() -> u16 {
    free_ports(2 * PORTS_EACH)
}

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir().expect("directory")
}
