//! The table of known nodes and the order in which they are probed.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};

use crate::wire::Text;
use crate::wire::memberlist::{Alive, Liveness, NodeState, Versions};

/// Maximum number of nodes in the node table. This matches the number that HashiCorp's memberlist accepts in one state
/// sync.
pub const NODES_MAX: usize = 1 << 20;

/// The locally known state of a node in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// The node's unique name.
    pub name: Text,
    /// The node's advertised IP address.
    pub addr: IpAddr,
    /// The node's gossip port.
    pub port: u16,
    /// Opaque metadata, which Serf uses for the node's encoded tags.
    pub meta: Bytes,
    /// Protocol versions that the node supports.
    pub versions: Versions,
    /// Whether the node is alive, suspect, dead or has left.
    pub state: Liveness,
    /// Latest known version number of the node's state. Only the node itself increments this number.
    pub incarnation: u32,
    /// Time at which the node entered its current state.
    pub since: Duration,
}

impl Node {
    pub(super) fn new(now: Duration, alive: &Alive, versions: Versions) -> Self {
        Self {
            name: alive.node.clone(),
            addr: alive.addr,
            port: alive.port,
            meta: alive.meta.clone(),
            versions,
            state: Liveness::Alive,
            incarnation: alive.incarnation,
            since: now,
        }
    }

    /// Returns the node's advertised IP address and port.
    pub fn socket_addr(&self) -> SocketAddr {
        SocketAddr::new(self.addr, self.port)
    }

    /// Returns `true` if the node is dead or has left the cluster.
    pub fn is_gone(&self) -> bool {
        matches!(self.state, Liveness::Dead | Liveness::Left)
    }

    /// Returns `true` if the node supports the given memberlist protocol version.
    pub(super) fn speaks(&self, protocol: u8) -> bool {
        self.versions.protocol_max >= protocol
    }

    /// Sets the node's state. The `since` timestamp is only updated if the state changes.
    pub(super) fn become_state(&mut self, now: Duration, state: Liveness) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
    }

    /// Builds an `Alive` message that announces this node.
    pub(super) fn to_alive(&self) -> Alive {
        Alive {
            incarnation: self.incarnation,
            node: self.name.clone(),
            addr: self.addr,
            port: self.port,
            meta: self.meta.clone(),
            versions: Some(self.versions),
        }
    }

    /// Converts the node to the wire format used in full state syncs.
    pub(super) fn to_state(&self) -> NodeState {
        NodeState {
            name: self.name.clone(),
            addr: self.addr,
            port: self.port,
            meta: self.meta.clone(),
            incarnation: self.incarnation,
            state: self.state,
            versions: Some(self.versions),
        }
    }
}

/// The table of all known nodes, including the local node.
///
/// Invariant: `order` contains each key of `by_name` exactly once.
#[derive(Debug)]
pub(super) struct Nodes {
    by_name: BTreeMap<Text, Node>,
    /// Node names in the order in which they are probed.
    order: Vec<Text>,
    /// Index into `order` of the next node to probe.
    next: usize,
    /// Name of the local node, which is never removed from the table.
    me: Text,
}

impl Nodes {
    pub(super) fn new(me: Node) -> Self {
        Self {
            order: vec![me.name.clone()],
            next: 0,
            me: me.name.clone(),
            by_name: BTreeMap::from([(me.name.clone(), me)]),
        }
    }

    pub(super) fn me(&self) -> &Node {
        &self.by_name[&self.me]
    }

    pub(super) fn me_mut(&mut self) -> &mut Node {
        self.by_name.get_mut(&self.me).expect("the local node is never removed from the node table")
    }

    pub(super) fn is_me(&self, name: &Text) -> bool {
        *name == self.me
    }

    pub(super) fn get(&self, name: &Text) -> Option<&Node> {
        self.by_name.get(name)
    }

    pub(super) fn get_mut(&mut self, name: &Text) -> Option<&mut Node> {
        self.by_name.get_mut(name)
    }

    /// Iterates over all nodes, sorted by name.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Node> + Clone {
        self.by_name.values()
    }

    /// Returns the number of nodes, including dead nodes that have not been removed yet.
    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.by_name.len() >= NODES_MAX
    }

    /// Returns `true` if at least one peer is alive or suspect.
    pub(super) fn anybody_else(&self) -> bool {
        self.iter().any(|node| !self.is_me(&node.name) && !node.is_gone())
    }

    /// Adds a node at a random position in the probe order. Appending it would delay failure detection, because every
    /// member would probe the new node last.
    pub(super) fn insert(&mut self, node: Node, rng: &mut StdRng) {
        let name = node.name.clone();
        let older = self.by_name.insert(name.clone(), node);
        debug_assert!(older.is_none(), "the node is already in the node table");
        let (place, last) = (rng.random_range(0..=self.order.len()), self.order.len());
        self.order.push(name);
        self.order.swap(place, last);
    }

    /// Returns up to `count` distinct random peers that satisfy the predicate `pick`.
    pub(super) fn sample(&self, rng: &mut StdRng, count: usize, pick: impl Fn(&Node) -> bool) -> Vec<Node> {
        let others = self.iter().filter(|node| !self.is_me(&node.name) && pick(node));
        others.sample(rng, count).into_iter().cloned().collect()
    }

    /// Returns the next peer to probe. Peers are probed round-robin, and the order is reshuffled after each round.
    ///
    /// At the end of a round, also removes nodes that failed or left more than `keep` ago.
    pub(super) fn next_to_probe(&mut self, now: Duration, keep: Duration, rng: &mut StdRng) -> Option<Node> {
        // Search the rest of the current probe round and then, if necessary, one full new round.
        for _ in 0..2 {
            while let Some(name) = self.order.get(self.next) {
                self.next += 1;
                let node = &self.by_name[name];
                if !self.is_me(name) && !node.is_gone() {
                    return Some(node.clone());
                }
            }
            self.begin_round(now, keep, rng);
        }
        None
    }

    fn begin_round(&mut self, now: Duration, keep: Duration, rng: &mut StdRng) {
        let me = &self.me;
        self.by_name.retain(|name, node| name == me || !node.is_gone() || now.saturating_sub(node.since) <= keep);
        self.order.retain(|name| self.by_name.contains_key(name));
        self.order.shuffle(rng);
        self.next = 0;
        debug_assert_eq!(self.order.len(), self.by_name.len());
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;

    use super::*;

    const KEEP: Duration = Duration::from_secs(30);

    fn node(name: &str, state: Liveness, since: Duration) -> Node {
        Node {
            name: name.into(),
            addr: [127, 0, 0, 1].into(),
            port: 7946,
            meta: Bytes::new(),
            versions: Versions::OURS,
            state,
            incarnation: 1,
            since,
        }
    }

    fn nodes(rng: &mut StdRng, count: usize) -> Nodes {
        let mut nodes = Nodes::new(node("me", Liveness::Alive, Duration::ZERO));
        for i in 0..count {
            nodes.insert(node(&format!("n{i}"), Liveness::Alive, Duration::ZERO), rng);
        }
        nodes
    }

    #[test]
    fn each_round_probes_every_node_once_in_new_order() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut nodes = nodes(&mut rng, 20);
        let mut round = || -> Vec<Text> {
            (0..20).map(|_| nodes.next_to_probe(Duration::ZERO, KEEP, &mut rng).expect("a node").name).collect()
        };
        // The first round follows the random insertion order, and the second round is reshuffled.
        let (first, second) = (round(), round());
        assert_eq!(first.iter().collect::<BTreeSet<_>>().len(), 20);
        assert_eq!(second.iter().collect::<BTreeSet<_>>().len(), 20);
        assert_ne!(first, second);
    }

    #[test]
    fn dead_and_left_nodes_are_skipped_then_removed() {
        let mut rng = StdRng::seed_from_u64(2);
        let mut nodes = Nodes::new(node("me", Liveness::Left, Duration::ZERO));
        nodes.insert(node("dead", Liveness::Dead, Duration::from_secs(10)), &mut rng);
        nodes.insert(node("left", Liveness::Left, Duration::from_secs(10)), &mut rng);
        nodes.insert(node("suspect", Liveness::Suspect, Duration::ZERO), &mut rng);
        for now in [40, 40, 41] {
            let probed = nodes.next_to_probe(Duration::from_secs(now), KEEP, &mut rng).map(|node| node.name);
            assert_eq!(probed, Some("suspect".into()));
            let known = nodes.iter().map(|node| node.name.to_string()).collect::<Vec<_>>();
            assert_eq!(known, if now == 40 { vec!["dead", "left", "me", "suspect"] } else { vec!["me", "suspect"] });
        }
    }

    #[test]
    fn single_node_has_no_probe_target() {
        let mut rng = StdRng::seed_from_u64(3);
        assert_eq!(nodes(&mut rng, 0).next_to_probe(Duration::ZERO, KEEP, &mut rng), None);
    }

    #[test]
    fn sample_returns_distinct_peers() {
        let mut rng = StdRng::seed_from_u64(4);
        let nodes = nodes(&mut rng, 5);
        for _ in 0..50 {
            let sample = nodes.sample(&mut rng, 3, |node| node.name != Text::from("n0"));
            let names = sample.iter().map(|node| node.name.to_string()).collect::<BTreeSet<_>>();
            assert_eq!(names.len(), 3);
            assert!(names.iter().all(|name| ["n1", "n2", "n3", "n4"].contains(&name.as_str())), "{names:?}");
        }
        assert_eq!(nodes.sample(&mut rng, 9, |_| true).len(), 5);
    }
}
