//! Derives a run's cluster size, configuration, faults and workload from its seed.
//!
//! Each run enables a random *subset* of the fault types (swarm testing). With all types enabled, faults would keep
//! interrupting each other before their effects could show.

use std::ops::Range;
use std::time::Duration;

use mokv_base::environment::lease_clock::LeaseClock;
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::discovery::NodeRole;
use mokv_cluster::gossip::GossipOptions;
use mokv_cluster::policy::Policy;
use mokv_node::{Limits, NodeOptions};
use mokv_raft::log::LogOptions;
use mokv_raft::replication::network::NetworkOptions;
use mokv_raft::{LeaseOptions, RaftOptions};
use mokv_store::RecentHistory;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use tokio::time::Instant;

use crate::net::{Weather, gossip_addr};
use crate::{disk, seed};

/// The seeds in this range always enable the continuous backup. Of the other seeds, one in five enables it.
const BACKUP_SEEDS: std::ops::Range<u64> = 1_000_000_000..2_000_000_000;

/// Range of TTLs for keys and leases, in milliseconds. Chosen so that some expire during an election and others after
/// it.
const LIVES_MS: Range<u64> = 1000..6000;

/// Maximum number of keys in one page of the store's map. A page splits when it gets more.
pub(crate) const PAGE_KEYS: usize = 128;

/// Maximum time that a healthy node may stop serving during a lasting fault. A longer outage fails the run. Even the
/// slowest simulated cluster recovers sooner.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(9);

/// A type of fault that the simulator can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed. Its unsynced writes survive.
    Kill,
    /// A machine loses power. A random subset of its unsynced writes is lost.
    PowerLoss,
    /// All nodes are killed or lose power at the same time.
    Blackout,
    /// A process is paused temporarily, as with `SIGSTOP`.
    Pause,
    /// A node is shut down gracefully and restarted.
    Restart,
    /// The network is split into two partitions.
    Partition,
    /// Traffic between two nodes is blocked in one direction.
    OneWay,
    /// The network is split into two partitions, but one node can still reach both sides.
    Bridge,
    /// Connections to and from one node, usually the leader, are refused although it is alive.
    Refuse,
    /// All connections to and from one node are reset.
    Reset,
    /// The link from one node to another temporarily has high latency.
    SlowLink,
    /// Syncs on one disk are temporarily slow.
    SlowDisk,
    /// A disk temporarily stops responding.
    HungDisk,
    /// A disk temporarily runs out of space.
    FullDisk,
    /// The next sync on one disk fails.
    FailedSync,
    /// The next write to one disk fails.
    FailedWrite,
    /// A random bit is flipped in one of a stopped node's files.
    BitFlip,
    /// A node loses its disk and is replaced by a new node.
    LostDisk,
    /// A node is restarted from a stale copy of its disk.
    OldDisk,
    /// Leadership is transferred to another voter.
    Transfer,
    /// A voter is removed from the cluster and rejoins with an empty disk.
    Reconfigure,
    /// A machine or a link, usually the leader's, partially fails for a while. See [`Gray`].
    Gray,
    /// Lookups are temporarily slow, fail, or return the wrong hosts.
    Names,
}

impl Fault {
    /// All fault types.
    pub const ALL: [Self; 23] = [
        Self::Kill,
        Self::PowerLoss,
        Self::Blackout,
        Self::Pause,
        Self::Restart,
        Self::Partition,
        Self::OneWay,
        Self::Bridge,
        Self::Refuse,
        Self::Reset,
        Self::SlowLink,
        Self::SlowDisk,
        Self::HungDisk,
        Self::FullDisk,
        Self::FailedSync,
        Self::FailedWrite,
        Self::BitFlip,
        Self::LostDisk,
        Self::OldDisk,
        Self::Transfer,
        Self::Reconfigure,
        Self::Gray,
        Self::Names,
    ];
}

/// A persistent fault that affects one host, the victim. The other hosts are healthy and form a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gray {
    /// The victim's process is paused.
    Paused,
    /// The victim's machine loses power.
    Vanished,
    /// The victim receives nothing.
    Deaf,
    /// Nothing that the victim sends arrives.
    Mute,
    /// The victim's outgoing connections are blocked, one host at a time. Its incoming connections keep working.
    CannotDial,
    /// The victim's incoming connections are blocked. Its outgoing connections keep working.
    CannotBeDialled,
    /// The victim's links drop messages that are larger than one packet.
    LargePacketsLost,
    /// Like `LargePacketsLost`, but only for messages sent to the victim.
    LargePacketsLostInbound,
    /// The victim's links lose one message in five.
    Lossy,
    /// The link between the victim and the next host is cut.
    LinkCut,
    /// The victim alternates between one second of isolation and one second of connectivity.
    Flapping,
    /// The victim's process is paused for 900 ms of every second.
    Starved,
    /// The victim's disk is slow.
    SlowDisk,
    /// The victim's disk hangs.
    HungDisk,
    /// All disks are slow, and the victim is killed.
    KilledAmidSlowDisks,
}

impl Gray {
    /// All gray faults.
    pub const ALL: [Self; 15] = [
        Self::Paused,
        Self::Vanished,
        Self::Deaf,
        Self::Mute,
        Self::CannotDial,
        Self::CannotBeDialled,
        Self::LargePacketsLost,
        Self::LargePacketsLostInbound,
        Self::Lossy,
        Self::LinkCut,
        Self::Flapping,
        Self::Starved,
        Self::SlowDisk,
        Self::HungDisk,
        Self::KilledAmidSlowDisks,
    ];
}

/// The mechanism by which nodes discover each other and form a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Discovery {
    /// Gossip is disabled, and each node is added through the admin API.
    Operator,
    /// The first node bootstraps the cluster, and the others join through gossip.
    Alone,
    /// The nodes discover each other through gossip and bootstrap the cluster together.
    Expect,
    /// The nodes start with etcd's flags, and `--initial-cluster` lists all nodes.
    Listed,
    /// The nodes start with the flags that kubeadm passes to etcd. The first node forms the cluster, and the others
    /// join through `member add`.
    Kubeadm,
}

impl Discovery {
    /// Returns whether the nodes discover each other through gossip.
    pub fn has_gossip(self) -> bool {
        matches!(self, Self::Alone | Self::Expect)
    }
}

/// The complete configuration of a simulation run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed from which all randomness in the run is derived.
    pub seed: u64,
    /// Number of nodes in the cluster. All of them are voters, unless `roles` or `policy` say otherwise.
    pub nodes: usize,
    /// Duration of the safety phase, in which clients run while faults are injected.
    pub safety: Duration,
    /// Whether faults and client traffic start before the cluster has finished forming.
    pub is_young: bool,
    /// The fault types enabled for this run.
    pub faults: Vec<Fault>,
    /// Average interval between injected faults.
    pub fault_interval: Duration,
    /// The mechanism by which nodes discover each other.
    pub discovery: Discovery,
    /// Time after which a failed member is removed, or `None` to never remove failed members. See
    /// [`Policy::failed_grace`].
    pub failed_grace: Option<Duration>,
    /// Latency and failure rates of the network.
    pub weather: Weather,
    /// The Raft heartbeat interval. Election and append timeouts are multiples of it.
    pub heartbeat: Duration,
    /// A factor for each node that scales its timeouts, to simulate clock drift.
    pub clock_rates: Vec<f64>,
    /// Length of the leader's read lease, or zero for none.
    pub read_lease: Duration,
    /// A host that runs without read leases, whatever `read_lease` says.
    pub host_without_lease: Option<usize>,
    /// Whether the lease also serves reads at the default level. See [`NodeOptions::leases_all_reads`].
    pub leases_all_reads: bool,
    /// The rate of each node's [`LeaseClock`]. Further nodes repeat the list.
    pub lease_clock_rates: Vec<f64>,
    /// Whether confirmation rounds work. Without them, the run tests their fallback.
    pub has_rounds: bool,
    /// The zones of the first hosts, and whether they are read replicas. Takes effect only with gossip.
    pub roles: Vec<NodeRole>,
    /// The autopilot's settings, apart from `failed_grace`.
    pub policy: Policy,
    /// Size of a log segment in bytes.
    pub segment_bytes: u64,
    /// Maximum size of the log's entry cache in bytes.
    pub cache_bytes: u64,
    /// Log growth in bytes that triggers a snapshot. See [`NodeOptions::snapshot_log_bytes`].
    pub snapshot_log_bytes: u64,
    /// Maximum sync latency of a healthy disk.
    pub sync_max: Duration,
    /// Memory limit of the store in bytes. See [`NodeOptions::memory_quota`].
    pub memory_quota: Option<u64>,
    /// Server-side timeout for client requests. See [`Limits::request_timeout`].
    pub request_timeout: Duration,
    /// Maximum size of the store's change history in bytes. See [`NodeOptions::history_bytes`].
    pub history_bytes: u64,
    /// Whether the cluster starts with access control enabled. See [`NodeOptions::begins_with_permissions`].
    pub auth: bool,
    /// If set, only the node on this host reports that it accepts connections without TLS.
    pub host_with_plaintext: Option<usize>,
    /// See [`NodeOptions::token_ttl`].
    pub token_ttl: Option<Duration>,
    /// The host that keeps the default instead of `token_ttl`.
    pub host_with_default_token_ttl: Option<usize>,
    /// Whether continuous backup is enabled.
    pub backup: bool,
    /// Number of versions that the clients' keys begin to keep during the run, or 0 for none.
    pub keep_versions: u32,
    /// Maximum number of keys under the clients' prefix, or 0 for no limit. The limit is set after the clients start.
    pub max_keys: u64,
    /// Maximum total size of the keys, values and kept versions under the clients' prefix, or 0 for no limit.
    pub max_bytes: u64,
    /// A fault to inject throughout a second phase of the run. That phase checks that the cluster keeps serving.
    pub lasting_fault: Option<Gray>,
    /// The client workload.
    pub load: Load,
}

/// Parameters of the client workload.
#[derive(Debug, Clone)]
pub struct Load {
    /// Number of concurrent clients. Each client makes one call at a time.
    pub clients: usize,
    /// Number of clients that share each session.
    pub per_session: usize,
    /// Number of distinct keys that the clients access.
    pub keys: usize,
    /// Maximum delay between a client's calls.
    pub think_max: Duration,
    /// Client-side timeout for each call.
    pub timeout: Duration,
    /// Maximum number of padding bytes added to each value.
    pub padding_max: usize,
    /// Percentage of calls that are writes.
    pub writes: u32,
    /// Percentage of writes that use an exactly-once session.
    pub in_session: u32,
    /// Percentage of reads that use local consistency and may return stale data.
    pub local: u32,
    /// Percentage of calls that are set aside for renewing or querying a lease. Even at 0, the regular workload
    /// includes a few lease calls.
    pub lease_calls: u32,
    /// Range of TTLs for keys and leases, in milliseconds.
    pub lives_ms: Range<u64>,
    /// Percentage of clients that always use the same node.
    pub at_home: u32,
    /// If `true`, clients use the full API, including watches. If `false`, they only set, delete, get and list.
    pub whole: bool,
    /// If `true`, clients use Redis' protocol instead. Only `clients`, `keys` and `think_max` apply to them.
    pub redis: bool,
}

impl Plan {
    /// Generates a random plan from `seed`.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = seed::generator(seed, "plan");
        let rng = &mut rng;
        let nodes = one_of(rng, &[1, 3, 3, 3, 3, 3, 3, 5, 5, 7]);
        let mut faults = Fault::ALL.to_vec();
        faults.shuffle(rng);
        faults.truncate(rng.random_range(1..=6));
        faults.sort();
        let heartbeat = Duration::from_millis(rng.random_range(40..200));
        let is_drifting = rng.random_bool(0.3);
        let clock_rates = (0..nodes + 2).map(|_| if is_drifting { rng.random_range(0.67..1.5) } else { 1.0 }).collect();
        let mut plan = Self {
            seed,
            nodes,
            safety: Duration::from_secs(rng.random_range(6..16)),
            is_young: rng.random_bool(0.3),
            faults,
            fault_interval: Duration::from_millis(rng.random_range(300..2500)),
            discovery: one_of(rng, &[Discovery::Operator, Discovery::Operator, Discovery::Alone, Discovery::Expect]),
            failed_grace: None,
            weather: weather(rng),
            heartbeat,
            clock_rates,
            read_lease: Duration::ZERO,
            host_without_lease: None,
            leases_all_reads: false,
            lease_clock_rates: (0..nodes).map(|_| one_of(rng, &[0.9, 1.0, 1.1])).collect(),
            has_rounds: rng.random_bool(0.85),
            roles: Vec::new(),
            policy: Policy::default(),
            segment_bytes: one_of(rng, &[4 << 10, 8 << 10, 16 << 10, 64 << 10, 256 << 10]),
            cache_bytes: one_of(rng, &[0, 1 << 10, 16 << 10, 1 << 20]),
            snapshot_log_bytes: one_of(rng, &[128, 1 << 10, 8 << 10, 64 << 10, 1 << 20]),
            sync_max: Duration::from_micros(one_of(rng, &[800, 800, 800, 10_000, 100_000])),
            memory_quota: rng.random_bool(0.15).then(|| rng.random_range(2_000..20_000)),
            request_timeout: Duration::from_secs(rng.random_range(1..10)),
            load: load(rng),
            history_bytes: one_of(rng, &[2 << 10, 16 << 10, 64 << 20, 64 << 20]),
            auth: false,
            host_with_plaintext: None,
            token_ttl: None,
            host_with_default_token_ttl: None,
            backup: false,
            keep_versions: 0,
            max_keys: 0,
            max_bytes: 0,
            lasting_fault: None,
        };
        if plan.memory_quota.is_some() || plan.faults.contains(&Fault::FullDisk) {
            // Use sessions and kill nodes frequently, so that clients retry their writes. This tests a tricky case: the
            // first attempt takes effect, but the retry is rejected because the cluster has run out of space.
            plan.load.in_session = 100;
            plan.fault_interval = plan.fault_interval.min(Duration::from_millis(700));
            plan.faults.push(Fault::Kill);
        }
        if rng.random_bool(0.1) && nodes > 2 {
            plan.keep_leases();
        }
        if rng.random_bool(0.3) {
            // Longer leases than the setting allows outlast an election, so mistakes show much sooner.
            plan.read_lease = Duration::from_millis(one_of(rng, &[20, 200, 200, 1000]));
            plan.leases_all_reads = rng.random_bool(0.5);
            plan.faults.push(Fault::Refuse);
        }
        plan.backup = rng.random_bool(0.2) || BACKUP_SEEDS.contains(&seed);
        plan.keep_versions = one_of(rng, &[0, 0, 1, 3, 20]);
        plan.load.redis = rng.random_bool(0.15);
        if rng.random_bool(0.1) {
            plan.load.keys = rng.random_range(2 * PAGE_KEYS..4 * PAGE_KEYS);
        }
        if rng.random_bool(0.15) {
            plan.max_keys = rng.random_range(1..=plan.load.keys) as u64;
        }
        if rng.random_bool(0.1) {
            plan.max_bytes = rng.random_range(100..10_000);
        }
        if rng.random_bool(0.25) {
            plan.faults.push(Fault::Gray);
        }
        // Skip the lasting fault if there is a memory quota, because a full store would reject the writes of the
        // liveness check.
        if rng.random_bool(0.1) && nodes > 2 && plan.memory_quota.is_none() {
            plan.lasting_fault = Some(one_of(rng, &Gray::ALL));
        }
        // Slow disks need large log segments, because with tiny ones the log writes only about one entry per sync. That
        // is too slow for the liveness probes. Slow disks also need a longer request timeout, or writes would time out.
        if plan.lasting_fault == Some(Gray::KilledAmidSlowDisks) {
            (plan.segment_bytes, plan.request_timeout) = (1 << 20, OUTAGE_MAX);
        }
        if rng.random_bool(0.25) {
            plan.discovery = one_of(rng, &[Discovery::Listed, Discovery::Kubeadm]);
        }
        plan
    }

    /// Configures the plan to stress leases. Leaders are partitioned or paused for longer than the lease TTL, while
    /// clients keep sending them renewals.
    fn keep_leases(&mut self) {
        self.faults = vec![Fault::Partition, Fault::Pause];
        self.fault_interval = Duration::from_secs(2);
        self.heartbeat = Duration::from_millis(40);
        (self.load.lease_calls, self.load.lives_ms, self.load.at_home) = (50, 1000..1500, 100);
    }

    /// Returns a plan with typical settings and no random faults, for scenarios that inject their own faults.
    pub fn quiet(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            safety: Duration::from_secs(8),
            is_young: false,
            faults: Vec::new(),
            fault_interval: Duration::from_secs(1),
            discovery: Discovery::Operator,
            failed_grace: None,
            weather: Weather::default(),
            heartbeat: Duration::from_millis(100),
            clock_rates: vec![1.0; nodes + 2],
            read_lease: Duration::ZERO,
            host_without_lease: None,
            leases_all_reads: false,
            lease_clock_rates: vec![1.0],
            has_rounds: true,
            roles: Vec::new(),
            policy: Policy::default(),
            segment_bytes: 16 << 10,
            cache_bytes: 16 << 10,
            snapshot_log_bytes: 32 << 10,
            sync_max: disk::Behaviour::default().sync_max,
            memory_quota: None,
            request_timeout: Duration::from_secs(5),
            history_bytes: 64 << 20,
            auth: false,
            host_with_plaintext: None,
            token_ttl: None,
            host_with_default_token_ttl: None,
            backup: false,
            keep_versions: 0,
            max_keys: 0,
            max_bytes: 0,
            lasting_fault: None,
            load: Load {
                clients: 5,
                per_session: 1,
                keys: 4,
                think_max: Duration::from_millis(30),
                timeout: Duration::from_secs(3),
                padding_max: 200,
                writes: 60,
                in_session: 50,
                local: 30,
                lease_calls: 0,
                lives_ms: LIVES_MS,
                at_home: 30,
                whole: false,
                redis: false,
            },
        }
    }

    /// Returns the gossip options for the node on `host`, or `None` if gossip is disabled. `hosts` is the total number
    /// of hosts.
    pub fn gossip_options(&self, host: usize, retry_join: &[usize], rpc_addr: String) -> Option<GossipOptions> {
        self.discovery.has_gossip().then(|| GossipOptions {
            name: format!("node-{host}"),
            advertise: gossip_addr(host),
            rpc_addr,
            join_addrs: retry_join.iter().map(|host| format!("seed-{host}:{}", gossip_addr(*host).port())).collect(),
            role: self.roles.get(host).cloned().unwrap_or_default(),
            keyring: None,
            takes_plain: false,
        })
    }

    /// Returns the startup options for the node on `host`.
    pub fn node_options(&self, host: usize, rpc_addr: String) -> NodeOptions {
        let heartbeat_interval = self.heartbeat.mul_f64(self.clock_rates[host % self.clock_rates.len()]);
        let rate = self.lease_clock_rates[host % self.lease_clock_rates.len()];
        let never_votes = self.roles.get(host).is_some_and(|role| role.never_votes);
        NodeOptions {
            never_votes,
            leases_all_reads: self.leases_all_reads,
            mode: match self.discovery {
                _ if never_votes => Mode::Join,
                Discovery::Expect => Mode::Expect(self.nodes),
                _ if host == 0 => Mode::Alone,
                _ => Mode::Join,
            },
            raft: RaftOptions {
                heartbeat_interval,
                election_timeout_min: 4 * heartbeat_interval,
                election_timeout_max: 7 * heartbeat_interval,
                suspect_after: Some(heartbeat_interval * 8 / 3),
                network: NetworkOptions {
                    append_timeout: 14 * heartbeat_interval,
                    snapshot_idle_timeout: Duration::from_secs(10),
                },
                lease: LeaseOptions {
                    length: if self.host_without_lease == Some(host) { Duration::ZERO } else { self.read_lease },
                    clock: LeaseClock::Simulated { origin: Instant::now(), rate },
                },
                copies_bytes_max: if self.seed.is_multiple_of(2) { 0 } else { u64::MAX },
            },
            log: LogOptions { segment_bytes: self.segment_bytes, cache_bytes_max: self.cache_bytes },
            limits: Limits { request_timeout: self.request_timeout, ..Limits::default() },
            memory_quota: self.memory_quota,
            snapshot_log_bytes: self.snapshot_log_bytes,
            history_bytes: self.history_bytes,
            recent_history: RecentHistory::SharedWithData(self.history_bytes),
            begins_with_permissions: self.auth,
            requires_tls: self.host_with_plaintext.map_or(self.auth, |plain| plain != host),
            token_ttl: self.token_ttl.filter(|_| self.host_with_default_token_ttl != Some(host)),
            ..NodeOptions::new(format!("node-{host}"), rpc_addr, "/data")
        }
    }
}

fn one_of<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

fn weather(rng: &mut SmallRng) -> Weather {
    let latency_min = Duration::from_micros(rng.random_range(20..500));
    let spread_max = one_of(rng, &[1_000, 5_000, 40_000]);
    let latency_max = latency_min + Duration::from_micros(rng.random_range(100..spread_max));
    let seldom = |rng: &mut SmallRng, max: f64| if rng.random_bool(0.4) { rng.random_range(0.0..max) } else { 0.0 };
    Weather {
        latency_min,
        latency_max,
        loss: seldom(rng, 0.05),
        duplicate: seldom(rng, 0.03),
        reset: seldom(rng, 0.002),
    }
}

fn load(rng: &mut SmallRng) -> Load {
    let clients = rng.random_range(2..9);
    Load {
        clients,
        per_session: rng.random_range(1..=clients.min(4)),
        keys: rng.random_range(1..8),
        think_max: Duration::from_millis(one_of(rng, &[5, 20, 60, 200])),
        timeout: Duration::from_millis(rng.random_range(500..6_000)),
        padding_max: one_of(rng, &[0, 50, 500, 3_000]),
        writes: rng.random_range(20..90),
        in_session: one_of(rng, &[0, 50, 100]),
        local: one_of(rng, &[0, 20, 60]),
        lease_calls: 0,
        lives_ms: LIVES_MS,
        at_home: 30,
        whole: true,
        redis: false,
    }
}
