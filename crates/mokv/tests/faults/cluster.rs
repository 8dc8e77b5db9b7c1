//! A test cluster of three `mokv` processes.

use std::collections::BTreeSet;

use mokv_client::{Client, Pair};
use tempfile::TempDir;

use crate::faults::history::{Counts, History};
use crate::faults::node::{Machine, Node};
use crate::support::wait::eventually;

/// Settings with small size limits, so that segment rotation, snapshots and log purging all happen during a fault.
pub(crate) const SMALL_FILES: [(&str, &str); 2] = [("log-segment-size", "256KiB"), ("snapshot-threshold", "1MiB")];

/// The `SMALL_FILES` settings, plus short timeouts for faster elections.
pub(crate) const SMALL_AND_QUICK: [(&str, &str); 5] = [
    SMALL_FILES[0],
    SMALL_FILES[1],
    ("heartbeat-interval", "50ms"),
    ("election-timeout-min", "250ms"),
    ("election-timeout-max", "500ms"),
];

/// Settings with which the leader serves all reads from the longest lease that is allowed.
pub(crate) const LEASES: [(&str, &str); 2] = [("read-lease", "200ms"), ("read-lease-reads", "all")];

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) dir: TempDir,
}

impl Cluster {
    /// Starts a three-node cluster on localhost in a temporary directory.
    pub(crate) async fn start(settings: &[(&str, &str)]) -> Self {
        Self::start_with(settings, |_| {}).await
    }

    /// Starts a three-node cluster, calling `change` to customize each node's environment.
    pub(crate) async fn start_with(settings: &[(&str, &str)], change: impl Fn(&mut Machine)) -> Self {
        let dir = TempDir::new().expect("directory");
        let places = (0..3).map(|index| {
            let mut place = Machine::local(dir.path().join(format!("node-{index}")));
            change(&mut place);
            place
        });
        let places = places.collect();
        Self::start_in(dir, places, settings).await
    }

    /// Starts one node per entry in `places` and joins them into a cluster.
    pub(crate) async fn start_in(dir: TempDir, places: Vec<Machine>, settings: &[(&str, &str)]) -> Self {
        let named = places.into_iter().enumerate();
        let nodes = named.map(|(index, place)| Node::new(format!("node-{index}"), place, settings, dir.path()));
        let mut cluster = Self { nodes: nodes.collect(), dir };
        cluster.start_all();
        for index in 1..cluster.nodes.len() {
            cluster.join(index).await;
        }
        cluster.serving().await;
        cluster
    }

    /// Adds the node at `index` to the cluster, retrying until it succeeds. The node must have a fresh data directory.
    pub(crate) async fn join(&self, index: usize) {
        let first = usize::from(index == 0);
        let (member, addr) = (self.nodes[first].client(), self.nodes[index].addr());
        eventually("the node joins", async || member.add_member(&addr, false).await).await;
    }

    pub(crate) fn start_all(&mut self) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.start(index == 0);
        }
    }

    /// Kills all nodes at once, so that none of them can react to the others failing.
    pub(crate) fn kill_all(&mut self) {
        self.nodes.iter().for_each(|node| node.signal(rustix::process::Signal::KILL));
        self.nodes.iter_mut().for_each(Node::reap);
    }

    /// Returns a client for the whole cluster that tries the node at index `first` before the others.
    pub(crate) fn client(&self, first: usize) -> Client {
        let count = self.nodes.len();
        let addresses: Vec<_> = (0..count).map(|step| self.nodes[(first + step) % count].addr()).collect();
        Client::connect(&addresses.join(",")).expect("addresses")
    }

    /// Waits until every running node serves linearizable reads.
    pub(crate) async fn serving(&self) {
        for node in self.nodes.iter().filter(|node| node.runs()) {
            eventually("a read works", async || node.reads().await).await;
        }
    }

    /// Waits until one of `nodes` is the leader in the highest term among them, and returns its index.
    pub(crate) async fn leader_of(&self, nodes: &[usize]) -> usize {
        eventually("there is a leader", async || {
            let mut statuses = Vec::new();
            for index in nodes.iter().filter(|index| self.nodes[**index].runs()) {
                statuses.extend(self.nodes[*index].status().await.map(|status| (status.term, *index, status)));
            }
            let term = statuses.iter().map(|(term, ..)| *term).max().unwrap_or_default();
            let leads = statuses.iter().find(|(of, _, status)| *of == term && status.state == "leader");
            leads.map(|(_, index, _)| *index).ok_or("no node leads")
        })
        .await
    }

    pub(crate) async fn leader(&self) -> usize {
        self.leader_of(&[0, 1, 2]).await
    }

    /// Returns the current leader's index and term.
    pub(crate) async fn leader_and_term(&self) -> (usize, u64) {
        let leader = self.leader().await;
        (leader, eventually("a status", async || self.nodes[leader].status().await).await.term)
    }

    /// Waits until all nodes have applied the same log entries, then returns the stored pairs. Asserts that all nodes
    /// have identical state and that there is exactly one leader.
    pub(crate) async fn settled(&self) -> Vec<Pair> {
        eventually("all have applied the same", async || {
            let mut statuses = Vec::new();
            for node in &self.nodes {
                statuses.push(node.status().await.map_err(|error| error.to_string())?);
            }
            let first = &statuses[0];
            if statuses.iter().any(|status| (status.applied_index, status.term) != (first.applied_index, first.term)) {
                return Err(format!("not all have applied the same: {statuses:?}"));
            }
            for status in &statuses {
                assert_eq!(status.state_hash, first.state_hash, "{} and {} differ", status.name, first.name);
            }
            match statuses.iter().filter(|status| status.state == "leader").count() {
                1 => Ok(()),
                0 => Err("no node leads".to_owned()),
                _ => panic!("two nodes lead in one term: {statuses:?}"),
            }
        })
        .await;
        let mut lists = eventually("all nodes list the same revision", async || self.lists().await).await;
        for (node, list) in self.nodes.iter().zip(&lists).skip(1) {
            let names = format!("{} and {}", self.nodes[0].name, node.name);
            let difference = lists[0].iter().zip(list).find(|(one, other)| one != other);
            assert_eq!(difference, None, "{names} have different data");
            assert_eq!(lists[0].len(), list.len(), "{names} have different numbers of pairs");
        }
        lists.swap_remove(0)
    }

    /// Lists the pairs of each node. Fails if the lists are from different revisions.
    ///
    /// The revision can change even after all clients have stopped, because a write that timed out may arrive late.
    async fn lists(&self) -> Result<Vec<Vec<Pair>>, String> {
        let mut lists = Vec::new();
        for node in &self.nodes {
            lists.push(node.pairs().await.map_err(|error| error.to_string())?);
        }
        let revisions: BTreeSet<Option<u64>> = lists.iter().map(|list| Some(list.first()?.revision)).collect();
        if revisions.len() > 1 { Err(format!("the lists have the revisions {revisions:?}")) } else { Ok(lists) }
    }

    /// Waits for the cluster to recover, then checks the recorded client history against the final state. Panics on any
    /// violation.
    pub(crate) async fn judge(&self, history: &History) -> Counts {
        self.serving().await;
        let pairs = self.settled().await;
        history.judge(&pairs).unwrap_or_else(|violation| panic!("the history is not linearizable: {violation}"))
    }
}
