//! What the connections of a node share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mokv_base::environment::lock::Locked;
use mokv_base::types::units::HostPort;
use mokv_node::Node;
use mokv_node::redis_link::RedisSource;
use mokv_proto::internal::{RedisPort, RedisRequest, RedisResponse};
use mokv_store::access::{LoginId, Principal};
use tokio::time::Instant;

use super::queue::{CommitQueues, ScriptPermits};
use super::remembered::{AllRemembered, Remembered};
use super::sentinel::Sentinel;
use crate::metrics::redis::RedisMetrics;

/// Number of Redis connections that the open file limit should allow. A node warns if it allows fewer. The actual
/// connection limit depends on the open file limit and on the node's memory.
pub const USUAL_REDIS_CONNECTIONS: usize = 16_384;

/// The settings of the Redis port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RedisOptions {
    /// Maximum number of concurrent connections.
    pub connections_max: usize,
    /// Whether clients may run Lua scripts.
    pub has_scripts: bool,
    /// Whether `FLUSHALL`, and `FLUSHDB` in database 0, are allowed.
    pub allows_flush_all: bool,
    /// This node's Redis address, as advertised to Sentinel clients.
    pub advertised: HostPort,
    /// The names that `SENTINEL MASTERS` lists. There must be at least one.
    pub master_names: Vec<String>,
}

impl Default for RedisOptions {
    fn default() -> Self {
        Self {
            connections_max: USUAL_REDIS_CONNECTIONS,
            has_scripts: true,
            allows_flush_all: false,
            advertised: HostPort { host: "localhost".into(), port: 6379 },
            master_names: vec!["mymaster".into()],
        }
    }
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) node: Node,
    pub(super) options: RedisOptions,
    pub(super) metrics: Arc<RedisMetrics>,
    /// The state of each user, keyed by user name, password fingerprint and kind of login.
    users: Mutex<BTreeMap<(String, u64, LoginId), Arc<User>>>,
    pub(super) sentinel: Arc<Sentinel>,
    remembered: AllRemembered,
    turns: ScriptPermits,
    last_client_id: AtomicU64,
    pub(super) started: Instant,
}

/// State shared by the connections of one user. It is kept after they close, because some programs reconnect for
/// each request.
#[derive(Debug)]
pub(super) struct User {
    pub(super) queues: CommitQueues,
    pub(super) remembered: Arc<Remembered>,
}

impl Shared {
    /// Creates the shared state of the Redis port. Registers that state with the node, so that the node can answer its
    /// peers' Redis requests.
    pub(super) fn start(node: Node, options: RedisOptions, metrics: Arc<RedisMetrics>) -> Arc<Self> {
        let (users, turns, last_client_id) = Default::default();
        let remembered = AllRemembered::new(node.clone());
        let sentinel = Sentinel::start(node.clone(), options.advertised.clone(), options.master_names.clone());
        let shared = Arc::new(Self {
            node,
            options,
            metrics,
            users,
            sentinel,
            remembered,
            turns,
            last_client_id,
            started: Instant::now(),
        });
        shared.node.link_redis(Arc::<Self>::downgrade(&shared));
        shared
    }

    pub(super) fn next_client_id(&self) -> u64 {
        self.last_client_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn user(&self, principal: &Principal) -> Arc<User> {
        let (name, password, login) = match principal {
            Principal::User { password, login, .. } => (principal.as_owner(), *password, *login),
            _ => (principal.as_owner(), 0, LoginId::NONE),
        };
        let mut users = self.users.locked();
        if password != 0 {
            users.retain(|(other, earlier, kind), _| {
                *other != name || *kind != login || [0, password].contains(earlier)
            });
        }
        let start = || User {
            queues: CommitQueues::start(&self.node, principal, &self.metrics, &self.turns),
            remembered: self.remembered.of_user(principal.as_owner()),
        };
        users.entry((name, password, login)).or_insert_with(|| Arc::new(start())).clone()
    }
}

impl RedisSource for Shared {
    fn describe(&self) -> RedisPort {
        self.sentinel.describe()
    }

    fn answer(&self, request: RedisRequest) -> RedisResponse {
        self.remembered.answer(request)
    }
}
