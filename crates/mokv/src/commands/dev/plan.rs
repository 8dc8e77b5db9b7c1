//! Assigns names, ports and directories to the nodes of a local cluster.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mokv_cli::exit::Failure;
use serde::{Deserialize, Serialize};

pub(super) const DEFAULT_RPC_PORT: u16 = 8400;
const USUAL_REDIS_PORT: u16 = 6379;
/// Port offset between consecutive nodes. Each node needs two adjacent ports, and steps of ten are easy to remember.
const PORT_STEP: u16 = 10;
/// Step size of the search for free ports. If a port is in use, `mokv dev` searches for alternatives to suggest.
const PORT_SEARCH_STEP: u16 = 100;
/// Maximum number of port ranges to try when searching for free ports.
const PORT_SEARCH_ATTEMPTS: u16 = 50;
/// Name of the file in the data directory that records the local cluster's settings.
const RECORD_FILE: &str = "dev.json";

/// Configuration of one node in the local cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodePlan {
    pub(super) name: String,
    pub(super) rpc_port: u16,
    pub(super) gossip_port: u16,
    pub(super) metrics_port: u16,
    /// `None` if no port was free for Redis clients.
    pub(super) redis_port: Option<u16>,
    pub(super) data_dir: PathBuf,
    pub(super) log_file: PathBuf,
    /// Number of nodes in the cluster, passed as `--bootstrap-expect`.
    pub(super) expect: u16,
    /// Comma-separated gossip addresses of all nodes.
    pub(super) join_addrs: String,
    /// The node's certificate directory, or `None` if TLS is disabled.
    pub(super) tls_dir: Option<PathBuf>,
}

impl NodePlan {
    pub(super) fn rpc_addr(&self) -> String {
        format!("127.0.0.1:{}", self.rpc_port)
    }

    pub(super) fn metrics_addr(&self) -> String {
        format!("127.0.0.1:{}", self.metrics_port)
    }
}

/// Builds the configuration of each node. `node-0` uses the given ports, and each subsequent node adds `PORT_STEP`.
pub(super) fn plan(nodes: u16, rpc_port: u16, metrics_port: u16, dir: &Path) -> Result<Vec<NodePlan>, Failure> {
    let port = |base: u16, index: u16, what: &str| {
        let port = base.checked_add(index * PORT_STEP).filter(|port| *port < u16::MAX);
        port.ok_or_else(|| Failure::usage(format!("{what} {base} is too high for {nodes} nodes: choose a lower port")))
    };
    let gossip_ports = (0..nodes).map(|index| port(rpc_port, index, "--rpc-port").map(|port| port + 1));
    let gossip_ports: Vec<u16> = gossip_ports.collect::<Result<_, _>>()?;
    let join_addrs: Vec<String> = gossip_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut plan = Vec::new();
    for index in 0..nodes {
        let name = format!("node-{index}");
        let rpc_port = port(rpc_port, index, "--rpc-port")?;
        plan.push(NodePlan {
            rpc_port,
            gossip_port: rpc_port + 1,
            metrics_port: port(metrics_port, index, "--metrics-port")?,
            redis_port: None,
            data_dir: dir.join(&name),
            log_file: dir.join(format!("{name}.log")),
            expect: nodes,
            join_addrs: join_addrs.join(","),
            tls_dir: None,
            name,
        });
    }
    let rpc_ports: Vec<u16> = plan.iter().flat_map(|node| [node.rpc_port, node.gossip_port]).collect();
    if let Some(node) = plan.iter().find(|node| rpc_ports.contains(&node.metrics_port)) {
        let text = format!("port {} would be used twice: change --metrics-port or --rpc-port", node.metrics_port);
        return Err(Failure::usage(text));
    }
    Ok(plan)
}

/// Assigns a Redis port to each node, starting at `first`. If `first` is `None`, uses the first choice that is possible:
/// 1. Port 6379, if the cluster has the default gRPC port.
/// 2. Each node's gRPC port plus 2.
/// 3. No Redis ports.
pub(super) fn add_redis_ports(plan: &mut [NodePlan], first: Option<u16>) -> Result<(), Failure> {
    let taken: Vec<u16> = plan.iter().flat_map(|node| [node.rpc_port, node.gossip_port, node.metrics_port]).collect();
    let is_free = |port: &u16| {
        let address = (Ipv4Addr::LOCALHOST, *port);
        // Also try to connect, because on macOS `bind` succeeds even if another server listens on all addresses.
        !taken.contains(port) && TcpListener::bind(address).is_ok() && TcpStream::connect(address).is_err()
    };
    let free_from = |first: u16| -> Option<Vec<u16>> {
        (0..).zip(&*plan).map(|(index, _)| first.checked_add(index * PORT_STEP).filter(is_free)).collect()
    };
    let rpc_port = plan[0].rpc_port;
    let defaults = [(rpc_port == DEFAULT_RPC_PORT).then_some(USUAL_REDIS_PORT), rpc_port.checked_add(2)];
    let ports = match first {
        Some(first) => free_from(first).ok_or_else(|| {
            Failure::error(format!("port {first}, or that of a later node, can't be used: choose another --redis-port"))
        })?,
        None => defaults.into_iter().flatten().find_map(free_from).unwrap_or_default(),
    };
    plan.iter_mut().zip(ports).for_each(|(node, port)| node.redis_port = Some(port));
    Ok(())
}

/// Checks that all planned ports are free. If one is in use, the error suggests a command line with free ports.
pub(super) fn check_ports(plan: &[NodePlan], dir: &Path, is_secure: bool) -> Result<(), Failure> {
    let Some((port, user, error)) = port_in_use(plan) else { return Ok(()) };
    let beside = command_beside(plan, dir, is_secure).map_or_else(
        || "choose another --rpc-port and --metrics-port".to_owned(),
        |command| format!("start this cluster on free ports: {command}"),
    );
    Err(Failure::error(format!(
        "port {port} ({user}) can't be used: {error}; stop the process that is using it, or {beside}"
    )))
}

/// Returns the first planned port that cannot be bound, along with its purpose and the bind error.
fn port_in_use(plan: &[NodePlan]) -> Option<(u16, String, io::Error)> {
    let ports = plan.iter().flat_map(|node| {
        [(node.rpc_port, "gRPC"), (node.gossip_port, "gossip"), (node.metrics_port, "metrics")]
            .map(|(port, what)| (port, format!("{what} of {}", node.name)))
    });
    ports.into_iter().find_map(|(port, user)| Some((port, user, TcpListener::bind((Ipv4Addr::LOCALHOST, port)).err()?)))
}

/// Builds a `mokv dev` command line that starts the planned cluster on free ports. If `dir` already contains a cluster,
/// the command uses a new data directory.
fn command_beside(plan: &[NodePlan], dir: &Path, is_secure: bool) -> Option<String> {
    let nodes = u16::try_from(plan.len()).ok()?;
    let free = (1..=PORT_SEARCH_ATTEMPTS).find_map(|place| {
        let up = |port: u16| port.checked_add(place * PORT_SEARCH_STEP);
        let plan = self::plan(nodes, up(plan[0].rpc_port)?, up(plan[0].metrics_port)?, dir).ok()?;
        port_in_use(&plan).is_none().then_some(plan)
    })?;
    let NodePlan { rpc_port, metrics_port, .. } = free[0];
    let (nodes, secure) = (
        if nodes == 3 { String::new() } else { format!(" --nodes {nodes}") },
        if is_secure { " --secure" } else { "" },
    );
    let other = if dir.join(RECORD_FILE).exists() { format!("-{rpc_port}") } else { String::new() };
    Some(format!(
        "mokv dev{nodes}{secure} --rpc-port {rpc_port} --metrics-port {metrics_port} --data-dir {}{other}",
        dir.display()
    ))
}

/// Settings of the local cluster, persisted in its data directory. The ports must not change between runs, because
/// members store each other's addresses.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    nodes: u16,
    rpc_port: u16,
    /// Whether TLS and access control are enabled. Optional because older releases (`ccf250a` and `52e01bc`) did not
    /// write this field.
    is_secure: Option<bool>,
}

/// Returns the path of the local cluster's certificate directory.
pub(super) fn certs_dir(dir: &Path) -> PathBuf {
    dir.join("certs")
}

/// Creates the data directory and saves the cluster's settings in it.
///
/// Returns whether the cluster uses TLS and access control. Once enabled with `secure`, they stay enabled on later
/// runs.
///
/// Fails if the directory already contains a cluster with more nodes or a different gRPC port.
pub(super) fn claim(dir: &Path, plan: &[NodePlan], secure: bool) -> Result<bool, Failure> {
    let cannot = |error: io::Error| Failure::error(format!("can't use {}: {error}", dir.display()));
    fs::create_dir_all(dir).map_err(cannot)?;
    let nodes = u16::try_from(plan.len()).map_err(Failure::error)?;
    let rpc_port = plan[0].rpc_port;
    let file = dir.join(RECORD_FILE);
    let held: Option<Record> = match fs::read(&file) {
        Ok(bytes) => Some(
            serde_json::from_slice(&bytes)
                .map_err(|error| Failure::error(format!("{} is corrupt: {error}", file.display())))?,
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(cannot(error)),
    };
    if let Some(held) = held.as_ref().filter(|held| held.rpc_port != rpc_port || held.nodes > nodes) {
        return Err(Failure::usage(format!(
            "{} already contains a cluster of {} nodes: start it with --nodes {} --rpc-port {}, or choose another --data-dir",
            dir.display(),
            held.nodes,
            held.nodes,
            held.rpc_port
        )));
    }
    let was_secure = |held: &Record| held.is_secure.unwrap_or_else(|| certs_dir(dir).exists());
    let is_secure = secure || held.as_ref().is_some_and(was_secure);
    let planned = Record { nodes, rpc_port, is_secure: Some(is_secure) };
    if held.as_ref() != Some(&planned) {
        let record = serde_json::to_vec(&planned).map_err(Failure::error)?;
        fs::write(&file, record).map_err(cannot)?;
    }
    Ok(is_secure)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(result: Result<impl std::fmt::Debug, Failure>) -> String {
        format!("{:?}", result.expect_err("a failure"))
    }

    #[test]
    fn node_ports_are_ten_apart() {
        let plan = plan(3, 8400, 4000, Path::new("/d")).expect("plan");
        let ports: Vec<_> = plan.iter().map(|node| (node.rpc_port, node.gossip_port, node.metrics_port)).collect();
        assert_eq!(ports, [(8400, 8401, 4000), (8410, 8411, 4010), (8420, 8421, 4020)]);
        assert_eq!(plan[2].data_dir, Path::new("/d/node-2"));
        assert!(plan.iter().all(|node| node.expect == 3 && node.join_addrs.contains(&node.gossip_port.to_string())));
    }

    #[test]
    fn rejects_conflicting_or_overflowing_ports() {
        let dir = Path::new("/d");
        assert!(message(plan(3, 8400, 8420, dir)).contains("port 8420 would be used twice"));
        assert!(message(plan(3, 8400, 8401, dir)).contains("port 8401 would be used twice"));
        assert!(message(plan(9, 65500, 4000, dir)).contains("--rpc-port 65500 is too high"));
        assert!(message(plan(1, 65535, 4000, dir)).contains("--rpc-port 65535 is too high"));
    }

    #[test]
    fn rejects_directory_of_incompatible_cluster() {
        let dir = tempfile::tempdir().expect("directory");
        let claim = |nodes, rpc_port| {
            let plan = plan(nodes, rpc_port, 4000, dir.path()).expect("plan");
            claim(dir.path(), &plan, false)
        };
        claim(3, 8400).expect("empty");
        claim(3, 8400).expect("the same");
        assert!(message(claim(3, 9400)).contains("--nodes 3 --rpc-port 8400"));
        assert!(message(claim(1, 8400)).contains("already contains a cluster of 3 nodes"));
        claim(5, 8400).expect("more nodes");
        assert!(message(claim(3, 8400)).contains("already contains a cluster of 5 nodes"));
    }

    #[test]
    fn a_secure_cluster_stays_secure() {
        let dir = tempfile::tempdir().expect("directory");
        let plan = plan(3, 8400, 4000, dir.path()).expect("plan");
        let claim = |secure| claim(dir.path(), &plan, secure).expect("the same cluster");
        assert_eq!([false, true, false].map(claim), [false, true, true]);

        // Releases `ccf250a` and `52e01bc` wrote this file without the `is_secure` field.
        fs::write(dir.path().join(RECORD_FILE), r#"{"nodes":3,"rpc_port":8400}"#).expect("written");
        assert!(!claim(false), "there are no certificates");
        fs::write(dir.path().join(RECORD_FILE), r#"{"nodes":3,"rpc_port":8400}"#).expect("written");
        fs::create_dir(certs_dir(dir.path())).expect("created");
        assert!(claim(false));
    }
}
