//! Starts the processes of the benchmark.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mokv_client::{Client, ClientTls};
use mokv_proto::api::Server;
use serde_json::Value;
use tempfile::TempDir;

/// Number of ports that must be free for one cluster.
const BLOCK: u16 = 200;

/// Nodes that `mokv dev` runs.
pub(crate) struct Cluster {
    _dev: Killed,
    _dir: TempDir,
    pub(crate) leader: String,
    /// Another node, if there is one.
    pub(crate) follower: String,
    /// The folder of a client's certificate, where there is TLS.
    pub(crate) tls_dir: Option<PathBuf>,
}

impl Cluster {
    pub(crate) async fn start(nodes: u64, more: &[&str]) -> Self {
        let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("directory");
        let (port, metrics_port) = free_block();
        let mut dev = Command::new(env!("CARGO_BIN_EXE_mokv"))
            .args(["dev", "--nodes", &nodes.to_string(), "-o", "json"])
            .args(["--rpc-port", &port.to_string(), "--metrics-port", &metrics_port.to_string()])
            .args(more)
            .arg("--data-dir")
            .arg(dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .stdin(Stdio::piped())
            .spawn()
            .expect("mokv dev");
        let stdout = dev.stdout.take().expect("stdout");
        let dev = Killed(dev);
        let line = tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            BufReader::new(stdout).read_line(&mut line).map(|_| line)
        });
        let ready: Value = serde_json::from_str(&line.await.expect("join").expect("line")).expect("nodes");
        let first = ready["nodes"][0]["rpc_addr"].as_str().expect("address");
        let tls_dir = ready["tls_dir"].as_str().map(PathBuf::from);
        let client = connect(first, tls_dir.as_ref());
        let servers = loop {
            let servers = client.servers().await.expect("servers");
            if servers.len() as u64 == nodes && servers.iter().any(|server| server.is_leader) {
                break servers;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let (leader, follower) = roles(&servers);
        Self { _dev: dev, _dir: dir, leader, follower, tls_dir }
    }

    /// This repository's client.
    pub(crate) fn client(&self) -> Client {
        connect(&self.leader, self.tls_dir.as_ref())
    }
}

fn connect(address: &str, tls_dir: Option<&PathBuf>) -> Client {
    let client = match tls_dir {
        Some(dir) => Client::connect_with_tls(address, ClientTls::in_dir(dir).expect("certificates")),
        None => Client::connect(address),
    };
    client.expect("address")
}

fn roles(servers: &[Server]) -> (String, String) {
    let leader = servers.iter().find(|server| server.is_leader).expect("leader");
    let follower = servers.iter().find(|server| !server.is_leader).unwrap_or(leader);
    (leader.rpc_addr.clone(), follower.rpc_addr.clone())
}

/// Finds free base ports for `mokv dev`. They are below the ephemeral range, so that no outgoing connection takes one
/// before a node binds it.
fn free_block() -> (u16, u16) {
    let is_free = |base: &u16| (*base..base + BLOCK).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
    let base = (20_000..30_000).step_by(BLOCK.into()).find(is_free).expect("free ports");
    (base, base + BLOCK / 2)
}

/// Returns distinct unused ports.
pub(crate) fn free_ports<const N: usize>() -> [u16; N] {
    let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").expect("port"));
    listeners.map(|listener| listener.local_addr().expect("port").port())
}

/// A child process that is killed on drop.
pub(crate) struct Killed(pub(crate) Child);

impl Drop for Killed {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
