//! Merges the server's settings into a validated [`Config`]. The order of precedence is flags, environment variables,
//! config file, defaults.
//!
//! Validation covers everything that can be checked without opening ports or files. Each error names the invalid
//! setting, where it was set and what is expected. This module does no I/O. The binary reads the sources and passes
//! them in.

mod addresses;
mod build;
mod effective;
mod error;
mod etcd;
mod host;
mod layer;
pub(super) mod memory;
mod merged;
mod security;
mod settings;
mod values;

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use mokv_backup::BackupOptions;
use mokv_base::environment::process::machine_bytes;
use mokv_base::types::units::HostPort;
pub use mokv_base::types::units::{EncryptKey, parse_duration, parse_size};
use mokv_cluster::bootstrap::core::Mode;
use mokv_node::ClientPolicy;

pub use self::effective::Effective;
pub use self::error::ConfigError;
pub use self::host::Host;
pub use self::values::parse_node_name;
pub(super) use self::values::{NODE_NAME_CHARS_MAX, is_wildcard};
pub use etcd::{EtcdFlags, EtcdMember};
pub use layer::Layer;
pub use memory::MemoryPlan;
pub use security::{PeerTlsConfig, TlsConfig};
pub use settings::{SETTINGS, Setting};

/// Upper limit for most duration settings. A longer value probably has the wrong unit.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

/// The validated configuration of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Directory for all of the node's persistent data.
    pub data_dir: PathBuf,
    /// Human-readable name of the node.
    pub node_name: String,
    /// Whether the node name defaulted to the hostname. If so, the node may rename itself to resolve a name conflict.
    pub has_default_name: bool,
    /// Host to bind the gossip, gRPC and metrics listeners to. `::` means all addresses, and `0.0.0.0` all of IPv4.
    pub bind_host: String,
    /// Port to listen on for gossip.
    pub gossip_port: u16,
    /// Port to listen on for gRPC.
    pub rpc_port: u16,
    /// Port that serves metrics and health probes.
    pub metrics_port: u16,
    /// Port for Redis clients, or `None` if they are not served.
    pub redis_port: Option<u16>,
    /// The address advertised to Redis clients, or `None` if the Redis port is disabled.
    pub redis_advertise_addr: Option<HostPort>,
    /// The names that `SENTINEL MASTERS` lists.
    pub redis_master_names: Vec<String>,
    /// Whether Redis clients may run Lua scripts.
    pub redis_scripts: bool,
    /// Whether `FLUSHALL`, and `FLUSHDB` in database 0, are allowed. They also delete keys written through other APIs.
    pub redis_flush_all: bool,
    /// Addresses to listen on for gRPC, as `host:port`.
    pub rpc_listen: Vec<String>,
    /// Addresses to listen on for metrics and health probes, as `host:port`.
    pub metrics_listen: Vec<String>,
    /// The gRPC address advertised to other nodes, as `host:port`.
    pub advertise_addr: String,
    /// The gossip address advertised to other nodes, as `host:port`.
    pub advertise_gossip_addr: String,
    /// Gossip addresses (`host:port`) of the nodes to contact when joining.
    pub retry_join: Vec<String>,
    /// Determines whether a node with an empty data directory forms a new cluster or joins an existing one.
    pub mode: Mode,
    /// Whether a node that has left its cluster deletes its data and rejoins as a new node.
    pub rejoin_after_leave: bool,
    /// UID of the Kubernetes pod that the node runs in, if any.
    pub pod_uid: Option<String>,
    /// Maximum number of voting members.
    pub max_voters: usize,
    /// Whether this node may become a voter.
    pub voter: bool,
    /// The zone of this node.
    pub zone: Option<String>,
    /// The zone in which the leader should be.
    pub leader_zone: Option<String>,
    /// Time after which an unreachable member is removed. `None` disables automatic removal.
    pub failed_grace: Option<Duration>,
    /// Source of the gossip encryption key, if one is configured explicitly.
    pub encrypt_key: Option<KeySource>,
    /// Whether the node may start although it is open to other machines.
    pub insecure: bool,
    /// Whether `clients` allows plaintext because of etcd's `http` URLs, and not because of `plain-clients`.
    pub(in crate::server) is_plain_by_scheme: bool,
    /// TLS settings, or `None` if TLS is disabled.
    pub tls: Option<TlsConfig>,
    /// TLS settings for calls between nodes, or `None` if `tls` applies to them.
    pub peer_tls: Option<PeerTlsConfig>,
    /// What the node asks of its clients' connections.
    pub clients: ClientPolicy,
    /// The listen addresses that may accept plaintext clients. An empty list means all listen addresses. The policy in
    /// `clients` decides which plaintext clients are accepted.
    pub plain_listen: Vec<SocketAddr>,
    /// Whether the node refuses to have peers.
    pub standalone: bool,
    /// Whether metrics are exported under etcd's names, too.
    pub etcd_metrics: bool,
    /// Whether the etcd API uses gossip addresses as peer URLs.
    pub etcd_peer_urls: bool,
    /// The member's URLs and cluster options, if the node was started with etcd's flags.
    pub etcd: Option<EtcdMember>,
    /// Whether the metrics port uses TLS.
    pub metrics_tls: bool,
    /// Whether a new cluster starts with permissions enabled.
    pub auth: bool,
    /// Path of the audit log, or `-` for standard output. If `None`, audit events go to the regular log.
    pub audit_log: Option<PathBuf>,
    /// Whether writes are recorded in the audit log.
    pub audit_writes: bool,
    /// Log level or `tracing` filter. This module does not validate it.
    pub log_level: String,
    /// Memory limits for the stored data, the change history and the log cache.
    pub memory: MemoryPlan,
    /// Whether `history-size` is unset. If so, the history may exceed its default size to keep the changes of the last
    /// five minutes.
    pub has_default_history: bool,
    /// Whether `memory-quota` is unset.
    has_default_quota: bool,
    /// Total memory that the process may use, in bytes.
    pub memory_budget: Option<u64>,
    /// Interval at which the leader sends heartbeats to its followers.
    pub heartbeat_interval: Duration,
    /// Lower bound of the random delay before a follower that has lost its leader starts an election.
    pub election_timeout_min: Duration,
    /// Upper bound of the random election delay. Also the time for which a follower considers the leader alive after a
    /// heartbeat.
    pub election_timeout_max: Duration,
    /// Whether the operator has set the heartbeat interval or an election timeout. If so, followers wait for the full
    /// election timeout. If not, they may replace an unresponsive leader sooner.
    pub has_own_timing: bool,
    /// Length of the leader's read lease. Zero disables leases.
    pub read_lease: Duration,
    /// Whether the read lease also serves the reads that ask for the default consistency level.
    pub leases_all_reads: bool,
    /// Number of bytes that must be appended to the log before the next snapshot is taken.
    pub snapshot_log_bytes: u64,
    /// Size of each log segment file in bytes.
    pub log_segment_bytes: u64,
    /// Directory or bucket URL for the continuous backup, or `None` if backups are disabled.
    pub backup_to: Option<String>,
    /// Location of a continuous backup to initialize a new cluster from.
    pub restore_from: Option<String>,
    /// Whether `restore_from` accepts unencrypted objects although a backup key is set.
    pub restore_unencrypted: bool,
    /// Directory with the credentials and encryption key for `backup_to` and `restore_from`.
    pub backup_secrets: Option<PathBuf>,
    /// Upload interval and retention period of the continuous backup.
    pub backup: BackupOptions,
    /// Maximum time that a request may wait in the server.
    pub request_timeout: Duration,
    /// Timeout for a graceful shutdown.
    pub shutdown_grace: Duration,
    /// Time for which the node keeps serving requests after it receives a shutdown signal.
    pub shutdown_delay: Duration,
    /// Maximum size of a key in bytes.
    pub max_key_bytes: usize,
    /// Maximum size of a value in bytes.
    pub max_value_bytes: usize,
    /// Maximum size of a request in bytes.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// Web origins that may use the HTTP API. See [`NodeOptions`](mokv_node::NodeOptions::http_origins).
    pub http_origins: Vec<String>,
    /// Whether the web console is enabled.
    pub ui: bool,
    /// Configuration warnings to emit once logging has been initialized.
    pub warnings: Vec<String>,
}

/// Source of the gossip encryption key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The key is given directly in the configuration.
    Given(EncryptKey),
    /// The key is stored in a file. Parse the contents as an [`EncryptKey`].
    File(PathBuf),
}

impl Config {
    /// Returns the quota that follows from the machine's memory, if no setting and no memory limit gives the node one.
    pub(in crate::server) fn default_quota(&self) -> Option<u64> {
        (self.has_default_quota && self.memory.quota.is_none()).then(|| memory::quota_of_machine(machine_bytes()))
    }

    /// Returns the listen address for gossip, as `host:port`.
    pub fn gossip_listen_addr(&self) -> String {
        HostPort { host: self.bind_host.clone(), port: self.gossip_port }.to_string()
    }

    /// Returns the first listen address for gRPC, as `host:port`.
    pub fn rpc_listen_addr(&self) -> String {
        self.rpc_listen.first().cloned().unwrap_or_default()
    }

    /// Returns the first listen address for metrics and health probes, as `host:port`. It is empty if there is none.
    pub fn metrics_listen_addr(&self) -> String {
        self.metrics_listen.first().cloned().unwrap_or_default()
    }

    /// Returns the listen address for Redis clients, as `host:port`.
    pub fn redis_listen_addr(&self) -> Option<String> {
        self.redis_port.map(|port| HostPort { host: self.bind_host.clone(), port }.to_string())
    }
}
