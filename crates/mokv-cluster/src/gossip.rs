//! Runs this node's Serf agent, which joins the gossip pool and advertises the node's metadata.
//!
//! The pool's members are published as [`Peers`], so the rest of the server does not depend on Serf. Membership
//! decisions are made by [`autopilot`](crate::autopilot) and [`bootstrap`](crate::bootstrap).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::environment::mutants::mutant;
use mokv_base::environment::runtime::Tasks;
use mokv_base::problems::{self, Problem, Tracker};
use mokv_base::types::backoff::Backoff;
use mokv_net::Resolver;
use mokv_raft::identity::DataDir;
use mokv_raft::types::NodeId;
use mokv_serf::agent::{Agent, Members, Transport};
use mokv_serf::gossip;
use mokv_serf::serf::{self, Member, SendError, Status};
use mokv_serf::wire::keyring::Keyring;
use mokv_serf::wire::memberlist::{Liveness, NodeState};
use mokv_serf::wire::serf::{Tags, decode_tags};
use mokv_serf::wire::{Codec, Text};
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::bootstrap::GossipView;
use crate::discovery::{GossipPeer, Namesake, NodeRole, PeerState, PeerTags, Peers, Reached};
use crate::join_addrs;
use crate::members::membership::Membership;
use crate::timing::TICK;

/// Interval for retrying join addresses that are missing from the gossip pool.
///
/// Serf reconnects to failed nodes, but not to nodes that left or were never seen. Without this retry, two disjoint
/// pools would never merge.
const LOOK_AGAIN: Duration = Duration::from_secs(20);

/// Longest interval between join attempts while this node is alone, or no join address answers. It is short so that new
/// nodes are found soon after their DNS records appear.
const LOOK_AGAIN_ALONE: Duration = Duration::from_secs(2);

/// Interval at which a node that is waiting to be added to a cluster sends its gossip state to the cluster's members.
const REMIND_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for one attempt to join the gossip pool. Host names are resolved again before the next attempt.
const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of join addresses that are contacted at once. One host name can resolve to many.
const JOINS_AT_ONCE: usize = 32;

/// Gossip configuration of a node.
#[derive(Debug, Clone)]
pub struct GossipOptions {
    /// The node's name in the gossip pool.
    pub name: String,
    /// The gossip address advertised to other nodes.
    pub advertise: SocketAddr,
    /// The gRPC address advertised to other nodes, as `host:port`.
    pub rpc_addr: String,
    /// The `host:port` addresses used to join the gossip pool. Host names are resolved again on every attempt.
    pub join_addrs: Vec<String>,
    /// The node's zone, and whether it may vote.
    pub role: NodeRole,
    /// Keys for encrypting gossip, or `None` to disable encryption.
    pub keyring: Option<Keyring>,
    /// Whether to also accept unencrypted gossip, for use while a cluster migrates to encryption.
    pub takes_plain: bool,
}

/// Sends gossip updates to a `GossipView`. Both are created before the node starts, because the node needs the view
/// during startup.
#[derive(Debug)]
pub struct GossipPublisher {
    peers: watch::Sender<Arc<Peers>>,
    has_joined: watch::Sender<bool>,
    namesake: watch::Sender<Option<Namesake>>,
    reached: watch::Sender<Reached>,
    claimant: watch::Receiver<Option<SocketAddr>>,
}

/// Creates a connected `GossipPublisher` and `GossipView`.
pub fn feed() -> (GossipPublisher, GossipView) {
    let (peers, peers_seen) = watch::channel(Arc::default());
    let (has_joined, joined) = watch::channel(false);
    let (namesake, namesake_seen) = watch::channel(None);
    let (reached, reached_seen) = watch::channel(BTreeMap::new());
    let (claimant, claimant_seen) = watch::channel(None);
    let view =
        GossipView { peers: peers_seen, has_joined: joined, namesake: namesake_seen, reached: reached_seen, claimant };
    (GossipPublisher { peers, has_joined, namesake, reached, claimant: claimant_seen }, view)
}

impl GossipPublisher {
    /// Returns a channel that tracks the nodes in the gossip pool.
    pub fn peers(&self) -> watch::Receiver<Arc<Peers>> {
        self.peers.subscribe()
    }
}

/// Handle to the node's gossip agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Gossip {
    agent: Agent,
    /// The background tasks that join the gossip pool and publish the pool's state.
    tasks: [AbortHandle; 5],
}

impl Gossip {
    /// Starts the gossip agent, under the identity of the node that has `membership`.
    ///
    /// # Errors
    ///
    /// Returns an error if the node's name and addresses are too long for a gossip message.
    pub fn start(
        tasks: &Tasks,
        membership: &Membership,
        transport: Arc<dyn Transport>,
        resolver: Resolver,
        options: GossipOptions,
        feed: GossipPublisher,
    ) -> Result<Self, SendError> {
        let data_dir = &membership.data_dir;
        let identity = data_dir.identity();
        let mut config = gossip::Config::lan(Text::from(options.name.as_str()), options.advertise);
        // Identify nodes by ID so that they can change address, and let a new node immediately reuse the name of a dead
        // one.
        config.is_same_node = is_same_node;
        config.dead_reclaim = Some(Duration::ZERO);
        let (keyring, takes_plain) = (options.keyring.clone(), options.takes_plain);
        let codec = Codec { label: Default::default(), compression: true, keyring, takes_plain };
        let mut config = serf::Config::new(config, codec);
        // Keep running on a name conflict, so that a misconfigured node cannot take down a healthy one.
        config.yields_name = false;
        config.tags = tags(identity.node_id, identity.cluster_id.as_deref(), &options);
        let seed = tasks.rng().random::<[u8; 32]>();
        let spawner = tasks.clone();
        let agent = Agent::spawn(config, transport, seed, move |task| drop(spawner.spawn(task)))?;
        let GossipPublisher { peers, has_joined, namesake, reached, claimant } = feed;
        let seen = Arc::new(Seen { agent: agent.clone(), peers, namesake, reached });
        let tasks = [
            tasks.spawn(publish(seen.clone())),
            tasks.spawn(introduce(agent.clone(), data_dir.clone(), options.clone())),
            tasks.spawn(join(agent.clone(), resolver, options, has_joined, seen.clone(), membership.clone())),
            tasks.spawn(join_claimants(agent.clone(), claimant)),
            tasks.spawn(remind_until_added(data_dir.clone(), seen)),
        ];
        Ok(Self { agent, tasks: tasks.map(|task| task.abort_handle()) })
    }

    /// Announces that this node is leaving permanently, and waits for the announcement to propagate.
    pub async fn leave(&self) {
        self.agent.leave().await;
    }

    /// Stops gossip without announcing a leave, which is appropriate for a restart.
    pub fn shutdown(&self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        self.agent.shutdown();
    }

    /// Returns the underlying Serf agent, for access to its metrics and keyring.
    pub fn agent(&self) -> &Agent {
        &self.agent
    }
}

/// Builds the gossip tags that this node advertises.
fn tags(node_id: NodeId, cluster_id: Option<&str>, options: &GossipOptions) -> Tags {
    let tag = |name: &str, value: &str| (Text::from(name), Text::from(value));
    let mut tags = Tags::from([
        tag("id", &node_id.to_string()),
        tag("cluster", cluster_id.unwrap_or_default()),
        tag("rpc_addr", &options.rpc_addr),
        tag("version", env!("CARGO_PKG_VERSION")),
    ]);
    tags.extend(options.keyring.is_some().then(|| tag(serf::HAS_KEYS, "yes")));
    tags.extend(options.role.zone.as_deref().map(|zone| tag("zone", zone)));
    tags.extend(options.role.never_votes.then(|| tag("voter", "false")));
    tags.extend(options.role.declines_to_lead.then(|| tag("leads", "false")));
    tags
}

/// Returns whether two encoded tag sets contain the same node ID.
fn is_same_node(one: &[u8], other: &[u8]) -> bool {
    node_id_in(one).is_some_and(|one| node_id_in(other) == Some(one))
}

/// Returns the node ID in an encoded tag set.
fn node_id_in(tags: &[u8]) -> Option<NodeId> {
    read_tags(&decode_tags(tags).ok()?).map(|tags| tags.node_id)
}

/// Parses a peer's gossip tags. Returns `None` if the peer is not a mökv node.
fn read_tags(tags: &Tags) -> Option<PeerTags> {
    let tag = |name: &str| tags.get(&Text::from(name))?.as_str();
    Some(PeerTags {
        node_id: tag("id")?.parse().ok()?,
        cluster_id: tag("cluster").filter(|id| !id.is_empty()).map(str::to_owned),
        rpc_addr: tag("rpc_addr")?.to_owned(),
        version: tag("version").unwrap_or_default().to_owned(),
        has_keys: tag(serf::HAS_KEYS).is_some(),
        role: NodeRole {
            zone: tag("zone").map(str::to_owned),
            never_votes: tag("voter") == Some("false"),
            declines_to_lead: tag("leads") == Some("false"),
        },
    })
}

/// Converts Serf members to `Peers`. Unchanged peers keep their `since` timestamp from `before`.
fn peers(members: &Members, before: &Peers, now: Instant) -> Peers {
    // Skip members whose name is not valid UTF-8, because they cannot be mökv nodes.
    let named = members.values().filter_map(|member| Some((member.name.as_str()?.to_owned(), member)));
    named
        .map(|(name, member)| {
            let mut peer = peer(name.clone(), member, now);
            if let Some(known) = before.get(&name)
                && (known.state, &known.tags, known.gossip_addr) == (peer.state, &peer.tags, peer.gossip_addr)
            {
                peer.since = known.since;
            }
            (name, peer)
        })
        .collect()
}

fn peer(name: String, member: &Member, now: Instant) -> GossipPeer {
    let state = match member.status {
        Status::Alive => PeerState::Alive,
        Status::Leaving => PeerState::Leaving,
        Status::Left => PeerState::Left,
        Status::Failed => PeerState::Failed,
    };
    GossipPeer { name, gossip_addr: member.addr, state, since: now, tags: read_tags(&member.tags) }
}

/// Publishes the gossip agent's state to the rest of the server.
struct Seen {
    agent: Agent,
    peers: watch::Sender<Arc<Peers>>,
    namesake: watch::Sender<Option<Namesake>>,
    reached: watch::Sender<Reached>,
}

impl Seen {
    /// Returns whether the node that last answered at the join address `address` is still running there.
    fn knows(&self, address: SocketAddr) -> bool {
        let (peers, reached) = (self.peers.borrow(), self.reached.borrow());
        let there = peers.values().filter(|peer| peer.state == PeerState::Alive && peer.gossip_addr == address);
        let mut running = there.filter_map(|peer| peer.tags.as_ref());
        reached.get(&address).is_some_and(|answered| running.any(|tags| answered.contains(&tags.node_id)))
    }

    /// Contacts the join addresses that lead to no known node, and records who answers. Returns the number of answers,
    /// and a message for each failure.
    async fn reach(&self, addresses: &[SocketAddr]) -> (usize, Vec<String>) {
        self.reached.send_modify(|reached| reached.retain(|address, _| addresses.contains(address)));
        let unknown: Vec<SocketAddr> = addresses.iter().copied().filter(|address| !self.knows(*address)).collect();
        let attempts = stream::iter(unknown).map(|address| self.reach_one(address));
        let results: Vec<Result<(), String>> = attempts.buffered(JOINS_AT_ONCE).collect().await;
        (results.iter().flatten().count(), results.into_iter().filter_map(Result::err).collect())
    }

    async fn reach_one(&self, address: SocketAddr) -> Result<(), String> {
        let answer = timeout(JOIN_TIMEOUT, self.agent.join_one(address)).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no answer within {JOIN_TIMEOUT:?}")));
        let nodes = answer.map_err(|reason| format!("{address}: {reason}"))?;
        self.reached.send_modify(|reached| drop(reached.insert(address, answerers(address, &nodes))));
        Ok(())
    }

    fn publish(&self) {
        let now = peers(&self.agent.members().borrow(), &self.peers.borrow(), Instant::now());
        self.peers.send_if_modified(|before| {
            let is_news = **before != now;
            if is_news {
                *before = Arc::new(now);
            }
            is_news
        });
        let namesake = self.agent.namesake().borrow().clone();
        let namesake = namesake.map(|(heard, namesake)| {
            let rpc_addr = read_tags(&namesake.tags).map(|tags| tags.rpc_addr);
            Namesake { gossip_addr: namesake.addr, rpc_addr, heard }
        });
        self.namesake.send_if_modified(|before| {
            let is_news = *before != namesake;
            *before = namesake;
            is_news
        });
    }
}

/// Publishes the gossip state whenever the members change or a name conflict is detected.
async fn publish(seen: Arc<Seen>) {
    let (mut members, mut namesake) = (seen.agent.members(), seen.agent.namesake());
    loop {
        members.borrow_and_update();
        namesake.borrow_and_update();
        seen.publish();
        let changed = tokio::select! {
            biased;
            changed = members.changed() => changed,
            changed = namesake.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Updates this node's gossip tags when it joins a cluster.
async fn introduce(agent: Agent, data_dir: DataDir, options: GossipOptions) {
    let mut cluster_id = data_dir.watch_cluster_id();
    loop {
        if cluster_id.changed().await.is_err() {
            return;
        }
        let identity = data_dir.identity();
        let tags = tags(identity.node_id, identity.cluster_id.as_deref(), &options);
        if let Err(error) = agent.set_tags(tags).await {
            problems::report(Problem::Join, format_args!("cannot advertise this node's cluster ID in gossip: {error}"));
        }
    }
}

/// Keeps sending this node's gossip state to the members of a cluster, until this node belongs to one.
///
/// The leader adds only the nodes that it sees in gossip. If the leader has missed this node's broadcast, it would
/// otherwise have to wait for Serf's sync with a random peer, which can take minutes.
async fn remind_until_added(data_dir: DataDir, seen: Arc<Seen>) {
    loop {
        sleep(REMIND_INTERVAL).await;
        if data_dir.identity().cluster_id.is_some() || mutant!(WaitingNodeSilent) {
            return;
        }
        let addresses = to_remind(&seen.peers.borrow());
        // Ignore a failure, because the next round tries again.
        drop(timeout(JOIN_TIMEOUT, seen.agent.join(&addresses)).await);
    }
}

/// Joins the gossip pool of each node that claims this node as a member of its cluster.
async fn join_claimants(agent: Agent, mut claimant: watch::Receiver<Option<SocketAddr>>) {
    while claimant.changed().await.is_ok() {
        let address = *claimant.borrow_and_update();
        let missing = address.filter(|address| !alive(&agent.members().borrow()).contains(address));
        if let Some(address) = missing {
            // Ignore a failure, because the claim is repeated.
            drop(timeout(JOIN_TIMEOUT, agent.join_one(address)).await);
        }
    }
}

/// Returns the gossip addresses of the live peers that belong to a cluster.
fn to_remind(peers: &Peers) -> Vec<SocketAddr> {
    let alive = peers.values().filter(|peer| peer.state == PeerState::Alive);
    let members = alive.filter(|peer| peer.tags.as_ref().is_some_and(|tags| tags.cluster_id.is_some()));
    members.map(|member| member.gossip_addr).collect()
}

/// Returns the IDs of the nodes that the join address `address` leads to. `nodes` is the answer from there, which does
/// not name its sender.
fn answerers(address: SocketAddr, nodes: &[NodeState]) -> BTreeSet<NodeId> {
    let alive = nodes.iter().filter(|node| node.state == Liveness::Alive);
    let alive = alive.filter_map(|node| Some((SocketAddr::new(node.addr, node.port), node_id_in(&node.meta)?)));
    let there: BTreeSet<NodeId> = alive.clone().filter(|(at, _)| *at == address).map(|(_, id)| id).collect();
    match there.len() {
        // No node advertises the address. It is a load balancer or an alias, so any of the nodes may have answered.
        0 => alive.map(|(_, id)| id).collect(),
        1 => there,
        // The address was reused, and gossip has not noticed yet that its previous node is gone.
        _ => BTreeSet::new(),
    }
}

/// Joins the gossip pool, then periodically retries any join addresses that are missing from it.
async fn join(
    agent: Agent,
    resolver: Resolver,
    options: GossipOptions,
    has_joined: watch::Sender<bool>,
    seen: Arc<Seen>,
    membership: Membership,
) {
    let first = Backoff::new(TICK, LOOK_AGAIN_ALONE);
    let (mut backoff, mut problem) = (first, Tracker::new(Problem::Join));
    let is_own = |address: &SocketAddr| join_addrs::is_own(address, &agent.local_addr(), &options.advertise);
    loop {
        let found = join_addrs::resolve(&options.join_addrs, is_own, &resolver).await;
        let (joined, failures) = seen.reach(&found.addresses).await;
        // Reaching one node is enough, because the rest are discovered through gossip.
        let alive = alive(&agent.members().borrow());
        let is_connected = found.is_alone() || joined > 0 || found.addresses.iter().any(|address| seen.knows(*address));
        let pause = match is_connected {
            true => {
                problem.succeed();
                if std::mem::replace(&mut backoff, first) != first || !*has_joined.borrow() && !found.is_alone() {
                    tracing::info!(joined, "joined the gossip pool");
                }
                if !*has_joined.borrow() && !found.problems.is_empty() {
                    tracing::warn!(problem = found.problems.join("; "), "some addresses in retry-join do not resolve");
                }
                // Publish the peers before setting `has_joined`, so that a reader of the flag also sees the newly
                // discovered peers.
                seen.publish();
                has_joined.send_replace(true);
                let may_find_others = alive.len() == 1 && !options.join_addrs.is_empty();
                if may_find_others { LOOK_AGAIN_ALONE } else { LOOK_AGAIN }
            }
            false => {
                // A node does not need its join addresses if it gossips with others, or is its cluster's only member.
                let needs_them = alive.len() == 1 && membership.raft.membership().members.len() != 1;
                let why = [found.problems, failures].concat().join("; ");
                problem.set(needs_them.then(|| format!("can't join gossip yet, trying again: {why}")));
                backoff.pause()
            }
        };
        let (until, mut members) = (Instant::now() + pause, agent.members());
        if timeout_at(until, members.wait_for(|members| self::alive(members).len() > 1)).await.is_ok() {
            problem.succeed();
        }
        sleep_until(until).await;
    }
}

fn alive(members: &Members) -> BTreeSet<SocketAddr> {
    members.values().filter(|member| member.status == Status::Alive).map(|member| member.addr).collect()
}

#[cfg(test)]
mod tests {
    use mokv_serf::wire::serf::encode_tags;

    use super::*;

    fn peer(port: u16, state: PeerState, cluster: &str) -> (String, GossipPeer) {
        let tags = [("id", "1"), ("rpc_addr", "host:8400"), ("cluster", cluster)];
        let tags = read_tags(&Tags::from(tags.map(|(name, value)| (Text::from(name), Text::from(value)))));
        let (name, gossip_addr) = (port.to_string(), SocketAddr::from(([127, 0, 0, 1], port)));
        (name.clone(), GossipPeer { name, gossip_addr, state, since: Instant::now(), tags })
    }

    #[test]
    fn a_join_address_leads_to_the_node_that_runs_there() {
        let node = |id: &str, port, state| {
            let tags = [("id", id), ("rpc_addr", "host:8400")].map(|(name, text)| (Text::from(name), Text::from(text)));
            let (name, meta) = (Text::from(id), encode_tags(&Tags::from(tags)));
            NodeState { name, addr: [127, 0, 0, 1].into(), port, meta, incarnation: 1, state, versions: None }
        };
        let nodes = [
            node("1", 1, Liveness::Dead),
            node("2", 1, Liveness::Alive),
            node("3", 2, Liveness::Alive),
            node("4", 2, Liveness::Alive),
        ];
        let at = |port| answerers(SocketAddr::from(([127, 0, 0, 1], port)), &nodes);
        assert_eq!(at(1), BTreeSet::from([2]));
        assert_eq!(at(2), BTreeSet::new(), "one of the two entries is outdated");
        assert_eq!(at(3), BTreeSet::from([2, 3, 4]), "an alias");
    }

    #[test]
    fn a_waiting_node_reminds_only_live_members() {
        let peers = [peer(1, PeerState::Alive, "a"), peer(2, PeerState::Failed, "a"), peer(3, PeerState::Alive, "")];
        let peers = Peers::from(peers);
        assert_eq!(to_remind(&peers), [peers["1"].gossip_addr]);
    }
}
