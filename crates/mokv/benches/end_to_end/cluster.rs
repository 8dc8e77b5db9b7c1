//! Starts the processes of the benchmark.

use std::path::PathBuf;

use mokv_client::{Client, ClientTls};
use mokv_proto::api::Server;
use tempfile::TempDir;

use crate::support::dev::Dev;
use crate::support::ports::free_ports;
use crate::support::wait::eventually;

/// Number of ports that must be free for one cluster.
const BLOCK: u16 = 200;

/// Nodes that `mokv dev` runs.
pub(crate) struct Cluster {
    _dev: Dev,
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
        let port = free_ports(BLOCK);
        let dev = Dev::start_with(dir.path(), [port, port + BLOCK / 2], nodes as usize, more);
        let (first, tls_dir) = (dev.address(0), dev.tls_dir.clone());
        let client = connect(first, tls_dir.as_ref());
        let servers = eventually("all nodes are members and one leads", async || {
            let servers = client.servers().await.expect("servers");
            let is_whole = servers.len() as u64 == nodes && servers.iter().any(|server| server.is_leader);
            if is_whole { Ok(servers) } else { Err(servers) }
        })
        .await;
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
