//! Builds a [`Config`] from the layers, and checks the settings against each other.

use std::path::PathBuf;
use std::time::Duration;

use mokv_backup::{BackupOptions, place};
use mokv_base::types::units::{self, HostPort, parse_bool};
use mokv_cluster::bootstrap::core::Mode;
use mokv_node::Limits;

use super::addresses::Addresses;
use super::error::ConfigError;
use super::etcd::{self, EtcdMember};
use super::host::Host;
use super::layer::{self, Layer};
use super::memory::MemoryPlan;
use super::merged::Layers;
use super::security::Security;
use super::values::{
    MAX_REQUEST_BYTES_MAX, count, leases_all_reads, master_names, origins, parse_node_name, size_within,
    txn_operations, zone,
};
use super::{Config, DURATION_MAX, KeySource};

/// Minimum heartbeat interval. With a shorter interval, scheduling delays on a busy machine would trigger elections.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum size of a log segment. A segment must have space for its header and many entries.
const LOG_SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// Minimum value of `history-size`. With a smaller change history, a single large write could be evicted before
/// watchers have read it.
const HISTORY_BYTES_MIN: u64 = 4 << 20;
/// Lower limit for `max-request-bytes`. Allows for 1 KiB of overhead plus a one-byte key and a one-byte value.
const MAX_REQUEST_BYTES_MIN: u64 = (1 << 10) + 2;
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
         run out of memory while it writes a snapshot. Unset memory-quota to use a safe default"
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

pub(super) fn data_dir(settings: &Layers<'_>, host: &Host, node_name: &str) -> Result<PathBuf, ConfigError> {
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

/// Returns how this node gets into a cluster. A read replica may share `bootstrap-expect` with the voters, and ignores it.
pub(super) fn mode(settings: &Layers<'_>, voter: bool) -> Result<Mode, ConfigError> {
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
