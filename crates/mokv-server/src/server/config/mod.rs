//! Merges the server's settings into a validated [`Config`]. The order of precedence is flags, environment variables,
//! config file, defaults.
//!
//! Validation covers everything that can be checked without opening ports or files. Each error names the invalid
//! setting, where it was set and what is expected. This module does no I/O. The binary reads the sources and passes
//! them in.

mod addresses;
mod etcd;
mod layer;
pub(super) mod memory;
mod security;
mod settings;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use mokv_backup::{BackupOptions, place};
use mokv_base::environment::process::machine_bytes;
use mokv_base::types::units::{self, HostPort, parse_bool};
pub use mokv_base::types::units::{EncryptKey, parse_duration, parse_size};
use mokv_cluster::bootstrap::core::Mode;
use mokv_node::{ClientPolicy, Limits};
use tonic::codegen::http::Uri;

use self::addresses::Addresses;
use self::security::Security;
pub use etcd::{EtcdFlags, EtcdMember};
pub use layer::Layer;
pub use memory::MemoryPlan;
pub use security::{PeerTlsConfig, TlsConfig};
pub use settings::{SETTINGS, Setting};

/// Maximum length of a node name. The limit comes from Serf.
pub(super) const NODE_NAME_CHARS_MAX: usize = 128;
/// Minimum heartbeat interval. With a shorter interval, scheduling delays on a busy machine would trigger elections.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum size of a log segment. A segment must have space for its header and many entries.
const LOG_SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// Minimum value of `history-size`. With a smaller change history, a single large write could be evicted before
/// watchers have read it.
const HISTORY_BYTES_MIN: u64 = 4 << 20;
/// Upper limit for `max-request-bytes`. The Rust client (`mokv-client`) cannot send or receive larger messages.
const MAX_REQUEST_BYTES_MAX: u64 = 8 << 20;
/// Lower limit for `max-request-bytes`. Allows for 1 KiB of overhead plus a one-byte key and a one-byte value.
const MAX_REQUEST_BYTES_MIN: u64 = (1 << 10) + 2;
/// Upper limit for settings that specify a number of nodes. A larger value is almost certainly a mistake.
const NODES_MAX: usize = 64;

/// Upper limit for `max-txn-ops`. Applying a transaction of this size blocks the store for several milliseconds.
const TXN_OPERATIONS_MAX: usize = 10_000;
/// Upper limit for most duration settings. A longer value probably has the wrong unit.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);
/// Minimum interval between backup uploads. More frequent uploads would add cost without a real benefit.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Minimum backup retention period. A shorter value is a mistake, such as `0` for "for ever" or `6m` for six months.
const BACKUP_KEEP_MIN: Duration = Duration::from_secs(3600);

/// Maximum backup retention period. To keep a backup for longer, copy it elsewhere.
const BACKUP_KEEP_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Upper limit for `remove-failed-after`. The limit is high because a node may legitimately be offline for weeks.
const FAILED_GRACE_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Upper limit for `read-lease`. A new leader waits out the old lease, and a paused virtual machine can serve stale reads
/// for this long.
const READ_LEASE_MAX: Duration = Duration::from_millis(200);
/// Lower limit for `read-lease`, unless it is 0. Timers cannot renew a shorter lease in time.
const READ_LEASE_MIN: Duration = Duration::from_millis(5);

/// Maximum length of a zone's name, as for the value of a Kubernetes label.
const ZONE_CHARS_MAX: usize = 63;

/// The validated configuration of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Directory for all of the node's persistent data.
    pub data_dir: PathBuf,
    /// Human-readable name of the node.
    pub node_name: String,
    /// Whether the node name defaulted to the hostname. If so, the node may rename itself to resolve a name conflict.
    pub has_default_name: bool,
    /// Host to bind the gossip, gRPC and metrics listeners to. `0.0.0.0` means all interfaces.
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

/// The effective value of a setting after all configuration sources have been merged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effective {
    /// Name of the setting.
    pub name: &'static str,
    /// Value of the setting, or an empty string if it is unset.
    pub value: String,
    /// The flag, environment variable or config file line that set the value, or `default`.
    pub source: String,
}

/// Information about the host, used to derive default settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// Hostname of the machine.
    pub hostname: String,
    /// Memory limit in bytes above which the operating system kills the process.
    pub memory_limit: Option<u64>,
    /// The user's home directory.
    pub home: Option<PathBuf>,
    /// Value of `$XDG_STATE_HOME`, if set.
    pub xdg_state_home: Option<PathBuf>,
    /// Fallback data directory for a user without a home directory, as is common in containers.
    pub shared_state_dir: Option<PathBuf>,
    /// Whether the process runs as root.
    pub is_root: bool,
}

impl Host {
    /// Returns the directory for the current user's persistent mökv state, or `None` if the user has no home directory.
    pub fn state_dir(&self) -> Option<PathBuf> {
        if self.is_root {
            return Some("/var/lib/mokv".into());
        }
        // The XDG specification requires relative paths to be ignored.
        let xdg = self.xdg_state_home.clone().filter(|path| path.is_absolute());
        let base = xdg.or_else(|| self.home.as_ref().map(|home| home.join(".local/state")))?;
        Some(base.join("mokv"))
    }
}

/// An error in the server configuration, detected before startup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A config key or environment variable does not match any setting.
    #[error("unknown {kind} `{name}` in {place}{}", nearest.as_ref().map(|near| format!(": did you mean `{near}`?")).unwrap_or_default())]
    Unknown {
        /// Either "key" or "environment variable".
        kind: &'static str,
        /// The unrecognized name.
        name: String,
        /// Where the name was found, such as a file and line number.
        place: String,
        /// The most similar valid name, if there is a close match.
        nearest: Option<String>,
    },
    /// The config file is malformed.
    #[error("{file} line {line}: {reason}")]
    File {
        /// Name of the config file.
        file: String,
        /// Line number of the error, starting at 1.
        line: usize,
        /// Description of the error.
        reason: String,
    },
    /// A setting has an invalid value.
    #[error("{place}: {reason}")]
    Invalid {
        /// The flag, environment variable or config file line that set the value.
        place: String,
        /// Explains why the value is invalid and how to fix it.
        reason: String,
    },
    /// The home directory is unknown, so there is no default for `data-dir`.
    #[error("cannot choose a default data directory because there is no home directory: set data-dir")]
    NoDataDir,
}

impl Config {
    /// Builds a configuration from `layers`, ordered from highest to lowest priority. Unset settings get their default
    /// values.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if a setting is missing, is invalid or conflicts with another setting.
    pub fn from_layers(layers: &[Layer], host: &Host) -> Result<Self, ConfigError> {
        let (layers, defaults) = (&layer::without_variables_of_commands(layers), Layer::defaults());
        let settings = Layers { layers, defaults: &defaults };

        let addresses = Addresses::read(&settings)?;
        let given_name = settings.optional("node-name", |text| Ok(text.to_owned()))?;
        let has_default_name = given_name.is_none();
        let node_name = given_name.unwrap_or_else(|| host.hostname.clone());

        let voter = settings.required("voter", parse_bool)?;
        let mode = if may_bootstrap(&settings, &node_name)? { mode(&settings, voter)? } else { Mode::Join };
        let read_lease = read_lease(&settings)?;
        let request_bytes = settings.size("max-request-bytes", MAX_REQUEST_BYTES_MIN, MAX_REQUEST_BYTES_MAX)?;
        let limits = Limits::of_request_bytes(usize::try_from(request_bytes).unwrap_or(usize::MAX));
        let memory_budget = memory_budget(&settings, host)?;
        let memory = memory_plan(&settings, memory_budget)?;
        let security = Security::read(&settings)?;
        let warnings = layers.iter().flat_map(Layer::warnings).cloned();
        let warnings = warnings.chain(memory_warning(&memory, memory_budget)).collect();
        let mut config = Self {
            data_dir: data_dir(&settings, host, &node_name)?,
            node_name,
            has_default_name,
            advertise_addr: addresses.advertise,
            advertise_gossip_addr: addresses.advertise_gossip,
            rpc_listen: addresses.rpc_listen,
            metrics_listen: addresses.metrics_listen,
            bind_host: addresses.bind_host,
            gossip_port: addresses.gossip_port,
            rpc_port: addresses.rpc_port,
            metrics_port: addresses.metrics_port,
            redis_port: addresses.redis_port,
            redis_advertise_addr: addresses.advertise_redis,
            redis_master_names: settings.required("redis-master-names", master_names)?,
            redis_scripts: settings.required("redis-scripts", parse_bool)?,
            redis_flush_all: settings.required("redis-flush-all", parse_bool)?,
            retry_join: settings.optional("retry-join", layer::parse_addresses)?.unwrap_or_default(),
            mode,
            rejoin_after_leave: settings.required("rejoin-after-leave", parse_bool)?,
            pod_uid: settings.optional("pod-uid", units::parse_word)?,
            max_voters: settings.required("max-voters", |text| count(text, 1))?,
            voter,
            zone: settings.optional("zone", zone)?,
            leader_zone: settings.optional("leader-zone", zone)?,
            failed_grace: Some(settings.duration_with_unit("remove-failed-after", Duration::ZERO, FAILED_GRACE_MAX)?)
                .filter(|grace| !grace.is_zero()),
            encrypt_key: encrypt_key(&settings)?,
            insecure: settings.required("insecure", parse_bool)?,
            is_plain_by_scheme: security.is_plain_by_scheme,
            auth: security.auth,
            metrics_tls: security.metrics_tls,
            audit_log: settings.optional("audit-log", |text| Ok(PathBuf::from(text)))?,
            audit_writes: settings.required("audit-writes", parse_bool)?,
            tls: security.tls,
            peer_tls: security.peer_tls,
            clients: security.clients,
            plain_listen: security.plain_listen,
            standalone: security.standalone,
            etcd_metrics: settings.required("etcd-metrics", parse_bool)?,
            etcd_peer_urls: settings.required("etcd-peer-urls", parse_bool)?,
            etcd: settings.optional("etcd-flags", str::parse)?,
            log_level: settings.required("log-level", |text| Ok(text.to_owned()))?,
            memory,
            has_default_history: settings.optional("history-size", units::parse_size)?.is_none(),
            has_default_quota: !settings.is_given("memory-quota"),
            memory_budget,
            heartbeat_interval: settings.duration_with_unit(
                "heartbeat-interval",
                HEARTBEAT_INTERVAL_MIN,
                DURATION_MAX,
            )?,
            election_timeout_min: settings.duration_with_unit("election-timeout-min", Duration::ZERO, DURATION_MAX)?,
            election_timeout_max: settings.duration_with_unit("election-timeout-max", Duration::ZERO, DURATION_MAX)?,
            has_own_timing: has_own_timing(&settings),
            read_lease,
            leases_all_reads: settings.required("read-lease-reads", |text| leases_all_reads(text, read_lease))?,
            snapshot_log_bytes: settings.size("snapshot-threshold", LOG_SEGMENT_BYTES_MIN, u64::MAX)?,
            log_segment_bytes: settings.size("log-segment-size", LOG_SEGMENT_BYTES_MIN, 4 << 30)?,
            backup_to: settings.optional("backup-to", place::check)?,
            restore_from: settings.optional("restore-from", place::check)?,
            restore_unencrypted: settings.required("restore-unencrypted", parse_bool)?,
            backup_secrets: settings.optional("backup-secrets", |text| Ok(PathBuf::from(text)))?,
            backup: backup_options(&settings)?,
            request_timeout: settings.duration("request-timeout", Duration::from_millis(1))?,
            shutdown_grace: settings.duration("shutdown-grace", Duration::ZERO)?,
            shutdown_delay: settings.duration("shutdown-delay", Duration::ZERO)?,
            max_key_bytes: settings.bound("max-key-bytes", limits.pair_bytes_max())?.unwrap_or(limits.key_bytes_max),
            max_value_bytes: settings
                .bound("max-value-bytes", limits.pair_bytes_max())?
                .unwrap_or(limits.value_bytes_max),
            max_request_bytes: limits.request_bytes_max,
            max_txn_ops: settings.required("max-txn-ops", txn_operations)?,
            http_origins: settings.optional("http-origins", origins)?.unwrap_or_default(),
            ui: settings.required("ui", parse_bool)?,
            warnings,
        };
        config.check(&settings)?;
        config.warnings.extend(etcd::warnings(&config, layers));
        Ok(config)
    }

    /// Returns the effective value and source of every setting. `layers` must be the layers that this configuration was
    /// built from.
    pub fn settings(&self, layers: &[Layer]) -> Vec<Effective> {
        let layers = layer::without_variables_of_commands(layers);
        let settings = SETTINGS.iter().map(|setting| {
            let name = setting.name;
            let given = layers.iter().find_map(|layer| layer.get(name));
            let (value, source) = match given {
                Some(value) => (value.text.clone(), value.place.clone()),
                None => (setting.default.map_or_else(|| self.derived(name), str::to_owned), "default".into()),
            };
            let value = if name == "encrypt-key" && given.is_some() { "(not shown)".into() } else { value };
            Effective { name, value, source }
        });
        settings.collect()
    }

    /// Returns the computed value of a setting that has no fixed default.
    fn derived(&self, name: &str) -> String {
        match name {
            "data-dir" => self.data_dir.display().to_string(),
            "node-name" => self.node_name.clone(),
            "advertise-addr" => self.advertise_addr.clone(),
            "advertise-gossip-addr" => self.advertise_gossip_addr.clone(),
            "rpc-listen" => self.rpc_listen.join(","),
            "metrics-listen" => self.metrics_listen.join(","),
            "memory-budget" => self.memory_budget.map_or_else(String::new, |bytes| bytes.to_string()),
            "memory-quota" => self.memory.quota.or(self.default_quota()).unwrap_or(0).to_string(),
            "history-size" => self.memory.history.to_string(),
            "max-key-bytes" => self.max_key_bytes.to_string(),
            "max-value-bytes" => self.max_value_bytes.to_string(),
            _ => String::new(),
        }
    }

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

    /// Validates the node name and checks for conflicts between settings.
    fn check(&self, settings: &Layers<'_>) -> Result<(), ConfigError> {
        if let Err(reason) = parse_node_name(&self.node_name) {
            return Err(settings.invalid("node-name", reason));
        }
        let lists_peers = self.etcd.as_ref().is_some_and(|etcd| etcd.initial_cluster.members().len() > 1);
        if self.standalone && (lists_peers || !self.retry_join.is_empty() || matches!(self.mode, Mode::Expect(_))) {
            let reason = "this node accepts no peers, because it is standalone or has no certificates for them. A \
                          cluster needs TLS between its nodes: set cluster-key-file, tls-dir or the tls-peer- settings";
            let setting = if self.retry_join.is_empty() { "bootstrap-expect" } else { "retry-join" };
            let setting = if lists_peers { "standalone" } else { setting };
            return Err(settings.invalid(setting, reason.into()));
        }
        let has_backup = self.backup_to.is_some() || self.restore_from.is_some();
        let of_backup = ["backup-secrets", "backup-interval", "backup-keep"];
        if let Some(name) = of_backup.iter().find(|name| !has_backup && settings.is_given(name)) {
            return Err(settings.invalid(name, "there is no backup: also set backup-to".into()));
        }
        if self.audit_writes && self.audit_log.is_none() && self.log_level.trim().eq_ignore_ascii_case("off") {
            return Err(
                settings.invalid("audit-writes", "log-level is off, so nothing is recorded: set audit-log".into())
            );
        }
        let lacks_peer_tls = |etcd: &EtcdMember| {
            !etcd.options(self).has_peer_certificate && etcd.peer_listeners(self).iter().any(|url| url.is_tls)
        };
        if self.etcd.as_ref().is_some_and(lacks_peer_tls) {
            let reason = "an https peer URL needs tls-peer-cert-file, tls-peer-key-file and tls-peer-ca-file";
            return Err(settings.invalid("etcd-flags", reason.into()));
        }
        if settings.get("rpc-listen").is_none() && self.rpc_port == self.gossip_port {
            return Err(settings.invalid("rpc-port", format!("port {} is already used by bind-addr", self.rpc_port)));
        }
        if settings.get("metrics-listen").is_none() && [self.rpc_port, self.gossip_port].contains(&self.metrics_port) {
            let reason = format!("port {} is already used by bind-addr or rpc-port", self.metrics_port);
            return Err(settings.invalid("metrics-port", reason));
        }
        if let Some(port) =
            self.redis_port.filter(|port| [self.rpc_port, self.gossip_port, self.metrics_port].contains(port))
        {
            let reason = format!("port {port} is already used by bind-addr, rpc-port or metrics-port");
            return Err(settings.invalid("redis-port", reason));
        }
        let ports = self.rpc_listen.iter().filter_map(|address| address.parse().ok()).map(|at: HostPort| at.port);
        let ports: Vec<u16> = ports.chain(self.redis_port).collect();
        if let Some(unused) = self.plain_listen.iter().find(|address| !ports.contains(&address.port())) {
            let reason = format!("no client port is at {unused}: add that address to rpc-listen");
            return Err(settings.invalid("plain-clients", reason));
        }
        if self.election_timeout_min < 2 * self.heartbeat_interval {
            let reason = format!(
                "{:?} is less than twice the heartbeat-interval ({:?}), so one late heartbeat could trigger an \
                 election: set it to at least {:?}",
                self.election_timeout_min,
                self.heartbeat_interval,
                2 * self.heartbeat_interval
            );
            return Err(settings.invalid("election-timeout-min", reason));
        }
        if self.election_timeout_max <= self.election_timeout_min {
            let reason = format!(
                "{:?} must be greater than election-timeout-min ({:?}), or all followers would start an election at \
                 the same time: set it to about twice the minimum",
                self.election_timeout_max, self.election_timeout_min
            );
            return Err(settings.invalid("election-timeout-max", reason));
        }
        Ok(())
    }
}

fn memory_plan(settings: &Layers<'_>, budget: Option<u64>) -> Result<MemoryPlan, ConfigError> {
    let history = settings.optional("history-size", |text| size_within(text, HISTORY_BYTES_MIN, u64::MAX))?;
    Ok(MemoryPlan::new(budget, history, settings.optional("memory-quota", units::parse_size)?))
}

fn memory_warning(memory: &MemoryPlan, budget: Option<u64>) -> Option<String> {
    let budget = budget.filter(|budget| memory.is_tight(*budget))?;
    Some(format!(
        "memory-quota and history-size are too large for the memory budget of {budget} bytes, so the node may \
         run out of memory while installing a snapshot. Unset memory-quota to use a safe default"
    ))
}

fn backup_options(settings: &Layers<'_>) -> Result<BackupOptions, ConfigError> {
    Ok(BackupOptions {
        interval: settings.duration("backup-interval", BACKUP_INTERVAL_MIN)?,
        keep: settings.duration_with_unit("backup-keep", BACKUP_KEEP_MIN, BACKUP_KEEP_MAX)?,
    })
}

/// Returns whether the operator has set any of Raft's timings.
fn has_own_timing(settings: &Layers<'_>) -> bool {
    let timings = ["heartbeat-interval", "election-timeout-min", "election-timeout-max"];
    timings.iter().any(|name| settings.is_given(name))
}

fn data_dir(settings: &Layers<'_>, host: &Host, node_name: &str) -> Result<PathBuf, ConfigError> {
    let given = settings.optional("data-dir", |text| Ok(PathBuf::from(text)))?;
    // For non-root users, append the node name to the default path, because they often run several test nodes on one
    // machine. Root usually runs only one.
    let default = || host.state_dir().map(|dir| if host.is_root { dir } else { dir.join(node_name) });
    given.or_else(default).or_else(|| host.shared_state_dir.clone()).ok_or(ConfigError::NoDataDir)
}

/// Returns true if the `bootstrap-nodes` setting allows this node to form a new cluster.
fn may_bootstrap(settings: &Layers<'_>, node_name: &str) -> Result<bool, ConfigError> {
    let parse = |text: &str| layer::split_list(text).map(parse_node_name).collect::<Result<Vec<_>, _>>();
    let names = settings.optional("bootstrap-nodes", parse)?;
    Ok(names.is_none_or(|names| names.iter().any(|name| name == node_name)))
}

/// Returns the memory budget. Defaults to 90% of the process's memory limit, which leaves headroom for untracked
/// allocations.
fn memory_budget(settings: &Layers<'_>, host: &Host) -> Result<Option<u64>, ConfigError> {
    let given = settings.optional("memory-budget", units::parse_size)?;
    Ok(given.or(host.memory_limit.map(|limit| limit / 10 * 9)).filter(|budget| *budget > 0))
}

fn read_lease(settings: &Layers<'_>) -> Result<Duration, ConfigError> {
    settings.required("read-lease", |text| match units::parse_duration(text)? {
        length if length.is_zero() || (READ_LEASE_MIN..=READ_LEASE_MAX).contains(&length) => Ok(length),
        _ => Err(format!(
            "{text:?} is out of range: expected {READ_LEASE_MIN:?} to {READ_LEASE_MAX:?}, or 0s for no lease"
        )),
    })
}

fn leases_all_reads(text: &str, read_lease: Duration) -> Result<bool, String> {
    match text {
        "requested" => Ok(false),
        "all" if read_lease.is_zero() => Err("there is no read lease: also set read-lease, for example to 20ms".into()),
        "all" => Ok(true),
        _ => Err(format!("{text:?} is not valid: expected requested or all")),
    }
}

fn zone(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    match text.len() <= ZONE_CHARS_MAX && text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "{text:?} is not a valid zone: expected up to {ZONE_CHARS_MAX} letters, digits, dashes, underscores or dots"
        )),
    }
}

/// Returns how this node gets into a cluster. A read replica may share `bootstrap-expect` with the voters, and ignores it.
fn mode(settings: &Layers<'_>, voter: bool) -> Result<Mode, ConfigError> {
    match (founding_mode(settings)?, voter) {
        (mode, true) => Ok(mode),
        (Mode::Join | Mode::Expect(_), false) => Ok(Mode::Join),
        (Mode::Alone, false) => Err(settings.invalid(
            "voter",
            "a read replica cannot form a cluster by itself: remove bootstrap, and set retry-join".to_owned(),
        )),
    }
}

fn founding_mode(settings: &Layers<'_>) -> Result<Mode, ConfigError> {
    let alone = settings.required("bootstrap", parse_bool)?;
    match (alone, settings.required("bootstrap-expect", |text| count(text, 0))?) {
        (false, 0) => Ok(Mode::Join),
        (true, 0 | 1) | (false, 1) => Ok(Mode::Alone),
        (false, nodes) => Ok(Mode::Expect(nodes)),
        (true, _) => {
            Err(settings.invalid("bootstrap-expect", "conflicts with bootstrap: set only one of the two".to_owned()))
        }
    }
}

/// Parses a comma-separated list of web origins, such as `https://mokv.example.com`. An origin must not have a path.
fn origins(text: &str) -> Result<Vec<String>, String> {
    let check = |origin: &str| {
        let uri = origin.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        match uri.filter(|uri| uri.host().is_some() && uri.path() == "/" && uri.query().is_none()) {
            Some(_) => Ok(origin.trim_end_matches('/').to_owned()),
            None => Err(format!(
                "{origin:?} is not a valid origin: expected a URL without a path, such as https://mokv.example.com"
            )),
        }
    };
    text.split(',').map(str::trim).filter(|origin| !origin.is_empty()).map(check).collect()
}

fn txn_operations(text: &str) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| (1..=TXN_OPERATIONS_MAX).contains(number));
    number.ok_or_else(|| format!("{text:?} is not a valid number of operations: expected 1 to {TXN_OPERATIONS_MAX}"))
}

/// Parses a node count between `min` and `NODES_MAX`.
fn count(text: &str, min: usize) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| (min..=NODES_MAX).contains(number));
    number.ok_or_else(|| format!("{text:?} is not a valid number of nodes: expected {min} to {NODES_MAX}"))
}

fn encrypt_key(settings: &Layers<'_>) -> Result<Option<KeySource>, ConfigError> {
    let given = settings.optional("encrypt-key", str::parse)?;
    let file = settings.optional("encrypt-key-file", |text| Ok(PathBuf::from(text)))?;
    match (given, file) {
        (Some(_), Some(_)) => {
            Err(settings.invalid("encrypt-key-file", "conflicts with encrypt-key: set only one of the two".to_owned()))
        }
        (given, file) => Ok(given.map(KeySource::Given).or(file.map(KeySource::File))),
    }
}

fn size_within(text: &str, min: u64, max: u64) -> Result<u64, String> {
    let bytes = units::parse_size(text)?;
    let fits = (min..=max).contains(&bytes);
    if fits { Ok(bytes) } else { Err(format!("{text} is out of range: expected {min} to {max} bytes")) }
}

fn master_names(text: &str) -> Result<Vec<String>, String> {
    let names = layer::split_list(text).map(units::parse_word).collect::<Result<Vec<_>, _>>()?;
    if names.is_empty() { Err("expected at least one name, such as mymaster".into()) } else { Ok(names) }
}

pub(super) fn is_wildcard(host: &str) -> bool {
    host.is_empty() || host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
}

/// Validates a node name.
///
/// # Errors
///
/// Returns an error if the name is empty, is too long or contains invalid characters.
pub fn parse_node_name(name: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    match (1..=NODE_NAME_CHARS_MAX).contains(&name.len()) && name.chars().all(allowed) {
        true => Ok(name.to_owned()),
        false => Err(format!(
            "{name:?} is not a valid node name: use 1 to {NODE_NAME_CHARS_MAX} characters from A-Z a-z 0-9 . _ -"
        )),
    }
}

/// A merged view of the configuration layers. The first layer that defines a setting wins.
struct Layers<'a> {
    layers: &'a [Layer],
    defaults: &'a Layer,
}

impl Layers<'_> {
    fn get(&self, name: &str) -> Option<&layer::Value> {
        self.layers.iter().chain([self.defaults]).find_map(|layer| layer.get(name))
    }

    /// Returns whether the operator has set this setting.
    fn is_given(&self, name: &str) -> bool {
        self.layers.iter().any(|layer| layer.get(name).is_some())
    }

    fn optional<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<Option<T>, ConfigError> {
        debug_assert!(Setting::named(name).is_some(), "no setting is called {name}");
        let Some(value) = self.get(name) else { return Ok(None) };
        if value.text.is_empty() {
            return Err(self.invalid(name, "the value is empty: provide a value or omit the setting".to_owned()));
        }
        parse(&value.text).map(Some).map_err(|reason| ConfigError::Invalid { place: value.place.clone(), reason })
    }

    fn required<T>(&self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        self.optional(name, parse)?.ok_or_else(|| self.invalid(name, "a value is required".to_owned()))
    }

    fn duration(&self, name: &str, min: Duration) -> Result<Duration, ConfigError> {
        self.duration_up_to(DURATION_MAX, name, min)
    }

    fn duration_up_to(&self, max: Duration, name: &str, min: Duration) -> Result<Duration, ConfigError> {
        self.required(name, |text| match units::parse_duration(text)? {
            duration if (min..=max).contains(&duration) => Ok(duration),
            _ => {
                let (min, max) = (units::write_duration(min), units::write_duration(max));
                Err(format!("{text} is out of range: expected {min} to {max}"))
            }
        })
    }

    /// Parses a duration that must include a unit, unless it is 0. A bare number would mean seconds, but a user would mean
    /// milliseconds for a heartbeat, and days for a backup.
    fn duration_with_unit(&self, name: &str, min: Duration, max: Duration) -> Result<Duration, ConfigError> {
        self.required(name, |text| match text.trim().parse::<f64>() {
            Ok(number) if number > 0.0 => {
                Err(format!("{text:?} has no unit: write {0}ms, {0}s, {0}m, {0}h or {0}d", text.trim()))
            }
            _ => Ok(()),
        })?;
        self.duration_up_to(max, name, min)
    }

    fn size(&self, name: &str, min: u64, max: u64) -> Result<u64, ConfigError> {
        self.required(name, |text| size_within(text, min, max))
    }

    /// Parses a key or value size limit, which must be between 1 and `bytes_max`.
    fn bound(&self, name: &str, bytes_max: usize) -> Result<Option<usize>, ConfigError> {
        self.optional(name, |text| {
            let bytes = usize::try_from(units::parse_size(text)?).unwrap_or(usize::MAX);
            match bytes {
                0 => Err("the limit must be at least 1 byte".into()),
                _ if bytes > bytes_max => Err(format!(
                    "{text} exceeds the {bytes_max} bytes that fit in a request: increase max-request-bytes"
                )),
                _ => Ok(bytes),
            }
        })
    }

    fn invalid(&self, name: &str, reason: String) -> ConfigError {
        let place = self.get(name).map_or_else(|| name.to_owned(), |value| value.place.clone());
        ConfigError::Invalid { place, reason }
    }
}

#[cfg(test)]
mod tests;
