//! What a node is started with: its settings and its external dependencies.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mokv_base::environment::disk::Disk;
use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_cluster::bootstrap::GossipView;
use mokv_cluster::bootstrap::core::Mode;
use mokv_cluster::etcd_mode::EtcdOptions;
use mokv_net::Resolver;
use mokv_raft::RaftOptions;
use mokv_raft::log::LogOptions;
use mokv_raft::peer::PeerNetwork;
use mokv_store::RecentHistory;

use crate::{Limits, account};

/// A node's external dependencies. All nondeterminism enters through them, so that a simulator can control it.
pub struct Environment {
    /// Task spawner and source of random numbers.
    pub tasks: Tasks,
    /// Access to the file system.
    pub disk: Arc<dyn Disk>,
    /// Network connections to other nodes.
    pub peers: Arc<dyn PeerNetwork>,
    /// Resolves host names. The network must use the same resolver.
    pub resolver: Resolver,
    /// The other nodes as seen through gossip. If `None`, a bootstrapping node can only form a single-node cluster, and
    /// does so immediately.
    pub surroundings: Option<GossipView>,
}

/// Which clients are served without TLS by a node that keeps clients from acting as nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PlainClients {
    /// None of them.
    #[default]
    None,
    /// Those whose connection has 127.0.0.1 or ::1 at both ends. If [`NodeOptions::plain_listen`] has addresses, those that
    /// connect to one of them from any loopback address.
    Loopback,
    /// Clients that connect to one of the addresses in [`NodeOptions::plain_listen`].
    Listed,
    /// All of them.
    All,
}

/// Whether a client that uses TLS needs a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClientCert {
    /// It needs a certificate or a password.
    #[default]
    OrPassword,
    /// It needs a certificate, even if it has a password.
    Require,
    /// It needs neither while permissions are off.
    Optional,
}

/// Says whether clients need TLS and a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClientPolicy {
    /// Who may connect without TLS.
    pub plain: PlainClients,
    /// Whether a client that uses TLS needs a certificate.
    pub certificate: ClientCert,
    /// If true, a certificate's common name is not used as the client's user name.
    pub ignores_common_name: bool,
}

/// Configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Directory that holds all of the node's persistent data.
    pub data_dir: PathBuf,
    /// Human-readable name of the node.
    pub name: String,
    /// The `host:port` address at which other nodes reach this node.
    pub rpc_addr: String,
    /// The address that Sentinel gives to Redis clients, if the Redis port is on.
    pub redis_addr: Option<String>,
    /// Determines how the node forms or joins a cluster when its data directory is empty.
    pub mode: Mode,
    /// Raft consensus settings.
    pub raft: RaftOptions,
    /// Whether the leader's read lease also serves the reads that ask for the default consistency level.
    pub leases_all_reads: bool,
    /// Whether this node is a read replica, which never becomes a voter.
    pub never_votes: bool,
    /// Settings for the on-disk Raft log.
    pub log: LogOptions,
    /// Size and time limits for client requests.
    pub limits: Limits,
    /// Maximum size of the store in bytes. At this limit, writes that would grow the store are rejected.
    pub memory_quota: Option<u64>,
    /// The quota if `memory_quota` is `None`. Unlike `memory_quota`, it is raised for a store that is already large. See
    /// [`Node::memory_quota`](crate::Node::memory_quota).
    pub default_memory_quota: Option<u64>,
    /// Maximum number of leases in the cluster. Only the leader's setting is enforced.
    pub leases_max: usize,
    /// Memory in bytes that the store and a copy loaded from the backup may use together.
    pub states_bytes_max: u64,
    /// Memory limit of the process in bytes. `None` means no limit.
    pub memory_budget: Option<u64>,
    /// Whether the quota and the caches fit into `memory_budget`. Only then does exceeding the budget reject writes.
    pub fits_budget: bool,
    /// Memory in bytes for everything that clients cause, apart from the data that they store. See [`account`].
    pub account_bytes: usize,
    /// Minimum number of bytes by which the log must grow before the next snapshot is taken.
    ///
    /// For a large store, the log must also grow by a quarter of the store's size (by half if the key-value pairs are
    /// large on average). After a snapshot, that many bytes of log are kept, so that lagging members can catch up.
    pub snapshot_log_bytes: u64,
    /// Size of the change history in bytes. The history serves reads at older revisions, and watches that lag
    /// or start in the past.
    pub history_bytes: u64,
    /// Extra memory that the history may use beyond `history_bytes`, to keep the last five minutes of changes.
    pub recent_history: RecentHistory,
    /// UID of the Kubernetes pod that this node runs in, if any.
    pub pod_uid: Option<String>,
    /// Whether this node deletes its data when it restarts after leaving the cluster. Such a node refuses to leave if
    /// it is the last member, because it would delete the only copy of the data.
    pub rejoins_after_leave: bool,
    /// Whether clients are prevented from posing as nodes. That is the case if calls between nodes require a node
    /// certificate, use a separate port, or are disabled.
    pub requires_tls: bool,
    /// Describes how the node is open to other machines, if it is.
    pub insecure: Option<String>,
    /// Whether the node's certificates come from a cluster key file.
    pub has_cluster_key: bool,
    /// Whether this node refuses to have peers.
    pub is_standalone: bool,
    /// Whether only a user can have the root role, because clients cannot present a node certificate.
    pub needs_root_user: bool,
    /// What this node asks of its clients' connections.
    pub clients: ClientPolicy,
    /// The listen addresses that accept clients without TLS. An empty list means all listen addresses. Applies only in
    /// the modes [`PlainClients::Loopback`] and `PlainClients::Listed`.
    pub plain_listen: Vec<SocketAddr>,
    /// Whether to export metrics under etcd's names, too.
    pub has_etcd_metrics: bool,
    /// This node's gossip port, if the etcd API uses gossip addresses as peer URLs.
    pub etcd_peer_port: Option<u16>,
    /// Options for a node that was started with etcd's flags. Such a node uses the peer URLs for Raft, and follows
    /// etcd's membership rules.
    pub etcd: Option<EtcdOptions>,
    /// Whether to serve etcd's JSON gateway at `/v3/`.
    pub has_gateway: bool,
    /// Whether a new cluster enables permissions before serving clients.
    pub begins_with_permissions: bool,
    /// Whether a new cluster is restored from a backup before serving clients. See
    /// `mokv_backup::revive`.
    pub begins_with_backup: bool,
    /// If set, new passwords are hashed with bcrypt at this cost, so that etcd can check them. The default is Argon2.
    pub bcrypt_cost: Option<u32>,
    /// How long an unused token stays valid. The default is 12 hours.
    pub token_ttl: Option<Duration>,
    /// Whether every write is recorded in the audit log.
    pub audits_writes: bool,
    /// Web origins allowed to use the HTTP API, such as `https://mokv.example.com`. The node also accepts requests
    /// addressed to these host names.
    pub http_origins: Vec<String>,
    /// Whether to serve the web console at `/ui/`.
    pub has_console: bool,
    /// This node's wall clock, used for point-in-time restores and absolute deadlines. A deadline passes once a
    /// majority of the voters' clocks have reached it.
    pub wall_clock: WallClock,
}

impl NodeOptions {
    /// Returns the default options for a node that joins an existing cluster.
    pub fn new(name: impl Into<String>, rpc_addr: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            name: name.into(),
            rpc_addr: rpc_addr.into(),
            redis_addr: None,
            mode: Mode::Join,
            raft: RaftOptions::default(),
            leases_all_reads: false,
            never_votes: false,
            log: LogOptions::default(),
            limits: Limits::default(),
            memory_quota: None,
            default_memory_quota: None,
            leases_max: usize::MAX,
            states_bytes_max: u64::MAX,
            memory_budget: None,
            fits_budget: false,
            account_bytes: account::DEFAULT_BYTES,
            snapshot_log_bytes: 64 << 20,
            history_bytes: 64 << 20,
            recent_history: RecentHistory::Off,
            pod_uid: None,
            rejoins_after_leave: false,
            requires_tls: false,
            insecure: None,
            has_cluster_key: false,
            is_standalone: false,
            needs_root_user: false,
            clients: ClientPolicy::default(),
            plain_listen: Vec::new(),
            has_etcd_metrics: false,
            etcd_peer_port: None,
            etcd: None,
            has_gateway: true,
            begins_with_permissions: false,
            begins_with_backup: false,
            bcrypt_cost: None,
            token_ttl: None,
            audits_writes: false,
            http_origins: Vec::new(),
            has_console: true,
            wall_clock: WallClock::System,
        }
    }
}
