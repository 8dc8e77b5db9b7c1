//! Selects the node for each request and decides when to probe nodes. This module performs no I/O.
//!
//! The routing table contains the configured endpoints, which are never removed, and the nodes discovered through
//! server lists. A discovered address may be unreachable, for example if the client connects through a port-forward, so
//! it is only used after a successful probe.
//!
//! A failed node is avoided until it responds to a probe. If all nodes have failed, they are tried anyway, because they
//! may have recovered. The known leader is only a hint, since any node can serve any request.
//!
//! Reads go to the nearest healthy nodes. The probes measure each node's round-trip time.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// Interval between refreshes of the server list during normal operation.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between refreshes of the server list, even after failures.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// Delay before probing a node that had no leader or was shutting down. This is roughly the duration of a leader
/// election.
const UNFIT_FOR: Duration = Duration::from_millis(500);
/// Initial delay before probing a failed node. It doubles after each consecutive failure.
const PROBE_AFTER_MIN: Duration = Duration::from_millis(100);
/// Maximum delay between probes of a failed node.
const PROBE_AFTER_MAX: Duration = Duration::from_secs(5);

/// A node counts among the nearest if its round trip takes at most one and a half times the shortest, plus this time.
/// Nodes in one zone differ by less, and nodes in different zones by more.
const NEAR_SLACK: Duration = Duration::from_micros(400);
/// Number of recent probes from which a node's round-trip time is taken. The fastest one counts, because the others may
/// have waited for a connection or behind other requests.
const SAMPLES: usize = 4;

/// Identifies a node in the routing table. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeRef(u64);

/// Determines which nodes are preferred for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Prefer the leader, because any other node would have to forward a write to it, and holds no read lease.
    Write,
    /// Of the nearest nodes, prefer the one with the fewest requests in flight. In a tie, prefer a follower.
    Read,
    /// Use only the configured endpoints, in order. This is for requests such as `status`, where the user wants a
    /// specific node to respond.
    Given,
}

/// The outcome of an attempt, used to update the node's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The node responded, either successfully or with an error.
    Answered,
    /// The node responded that it has no leader or is shutting down.
    Unfit,
    /// The connection was refused or lost, or the node didn't respond in time.
    Failed,
    /// The caller cancelled the request, or it timed out on a busy but responsive node. The node's health is unchanged.
    Abandoned,
}

/// A background request that updates the routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Probe {
    /// Fetch the node's server list. Report the result with [`Routes::answered`] or [`Routes::failed`].
    Ask(NodeRef),
    /// Fetch the node's ID. Report the result with [`Routes::identified`] or [`Routes::failed`].
    Identify(NodeRef),
}

/// An entry in the cluster's server list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) address: String,
    pub(crate) node_id: u64,
    pub(crate) is_leader: bool,
}

/// The client's routing table, which tracks the address, health and load of each known node.
#[derive(Debug)]
pub(crate) struct Routes {
    nodes: BTreeMap<NodeRef, Node>,
    last: NodeRef,
    /// If `true`, only the configured endpoints are used, and discovered nodes are ignored.
    given_only: bool,
    /// The leader's node ID according to the latest server list, or 0 if there is no leader.
    leader_id: u64,
    /// Whether a server list has been received yet.
    has_list: bool,
    /// Time of the next server list refresh. `None` means that a refresh is due immediately.
    refresh_at: Option<Instant>,
    /// Time at which the server list was last requested.
    refreshed: Option<Instant>,
    /// The node from which the server list was last requested.
    asked: NodeRef,
}

#[derive(Debug)]
struct Node {
    address: String,
    is_given: bool,
    /// Whether this address appears in the latest server list.
    is_listed: bool,
    /// Whether a response or the member list has shown that this address belongs to the client's cluster. Reset when
    /// the member is removed.
    is_home: bool,
    /// ID of the node at this address, or 0 if it isn't known yet.
    node_id: u64,
    leads: bool,
    in_flight: usize,
    /// The round-trip times of the latest probes, oldest first.
    round_trips: VecDeque<Duration>,
    health: Health,
    /// Number of failures since the node last responded to a request.
    strikes: u32,
    /// Whether a probe to this node is in flight.
    is_visited: bool,
    /// Whether the node's ID is unavailable because it doesn't implement the `Status` RPC.
    is_unknown: bool,
}

/// The health of a node. Variants are ordered from most to least preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Well,
    /// The node had no leader or was shutting down. It will be probed at the given time, and healthy nodes are
    /// preferred until it recovers.
    Unfit(Instant),
    /// The node failed and is avoided until it responds to a probe. The next probe is due at the given time.
    Failed(Instant),
    /// The node was discovered through a server list and has never responded. The next probe is due at the given time.
    Unproven(Instant),
}

impl Routes {
    /// Creates a routing table from the configured endpoints, ignoring duplicates. All endpoints start out as healthy.
    pub(crate) fn new(given: impl IntoIterator<Item = String>, given_only: bool) -> Self {
        let mut routes = Self {
            nodes: BTreeMap::new(),
            last: NodeRef(0),
            given_only,
            leader_id: 0,
            has_list: false,
            refresh_at: None,
            refreshed: None,
            asked: NodeRef(0),
        };
        for address in given {
            if routes.nodes.values().all(|node| node.address != address) {
                routes.add(address, true, Health::Well);
            }
        }
        routes
    }

    fn add(&mut self, address: String, is_given: bool, health: Health) {
        self.last.0 += 1;
        let node = Node {
            address,
            is_given,
            is_listed: !is_given,
            is_home: !is_given,
            node_id: 0,
            leads: false,
            in_flight: 0,
            round_trips: VecDeque::new(),
            health,
            strikes: 0,
            is_visited: false,
            is_unknown: false,
        };
        self.nodes.insert(self.last, node);
    }

    /// Returns a node's address, or `None` if the node has left the cluster.
    pub(crate) fn address(&self, node: NodeRef) -> Option<&str> {
        self.nodes.get(&node).map(|node| node.address.as_str())
    }

    /// Returns `true` if there is no second node to fail over to.
    pub(crate) fn is_alone(&self) -> bool {
        self.nodes.values().filter(|node| node.is_proven()).count() < 2
    }

    /// Selects the best node that isn't in `tried` and increments its in-flight count. `draw` is a random number used
    /// to break ties.
    ///
    /// Returns `None` if all eligible nodes have been tried. The caller should then back off and start a new round.
    pub(crate) fn pick(&mut self, want: Destination, tried: &[NodeRef], draw: u64) -> Option<NodeRef> {
        // Prefer direct connections to members. An endpoint that isn't in the server list may be a load balancer or
        // proxy, so it is only a fallback.
        let has_direct = self.nodes.values().any(|node| node.is_listed && node.health == Health::Well);
        let has_served = self.nodes.values().any(|node| matches!(node.health, Health::Well | Health::Unfit(_)));
        let usable = self.nodes.values().filter(|node| node.health == Health::Well && (node.is_listed || !has_direct));
        let near = usable.filter_map(Node::round_trip).min().map(|nearest| nearest + nearest / 2 + NEAR_SLACK);
        let is_far = |node: &Node| node.round_trip().zip(near).is_some_and(|(round_trip, near)| round_trip > near);
        let mut lot = draw;
        let place = |(at, node): &(&NodeRef, &Node)| {
            lot = lot.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            match want {
                Destination::Write => {
                    (node.health, has_direct && !node.is_listed, !node.leads, node.in_flight, false, lot >> 33)
                }
                Destination::Read => {
                    (node.health, has_direct && !node.is_listed, is_far(node), node.in_flight, node.leads, lot >> 33)
                }
                Destination::Given => (node.health, false, false, 0, false, at.0),
            }
        };
        let may_serve = |(at, node): &(&NodeRef, &Node)| {
            let is_meant = match want {
                Destination::Given => node.is_given,
                // Skip failed nodes while any other node is responding, so that the caller doesn't wait for a likely
                // timeout.
                Destination::Write | Destination::Read => !(has_served && matches!(node.health, Health::Failed(_))),
            };
            is_meant && node.is_proven() && !tried.contains(at)
        };
        let picked = *self.nodes.iter().filter(may_serve).min_by_key(place)?.0;
        self.nodes.get_mut(&picked)?.in_flight += 1;
        Some(picked)
    }

    /// Records the outcome of an attempt started with [`Routes::pick`], and decrements the node's in-flight count.
    pub(crate) fn ended(&mut self, at: NodeRef, ended: Ended, now: Instant) {
        if let Some(node) = self.nodes.get_mut(&at) {
            node.in_flight = node.in_flight.saturating_sub(1);
        }
        self.saw(at, ended, now);
    }

    /// Updates a node's health without changing its in-flight count.
    pub(crate) fn saw(&mut self, at: NodeRef, ended: Ended, now: Instant) {
        let Some(node) = self.nodes.get_mut(&at) else { return };
        match ended {
            Ended::Answered => {
                node.health = Health::Well;
                node.strikes = 0;
            }
            Ended::Unfit => {
                node.health = Health::Unfit(now + UNFIT_FOR);
                node.leads = false;
                self.refresh_soon(now);
            }
            Ended::Failed => {
                node.fail(now);
                self.refresh_soon(now);
            }
            Ended::Abandoned => {}
        }
    }

    fn refresh_soon(&mut self, now: Instant) {
        let soon = self.refreshed.map_or(now, |refreshed| refreshed + REFRESH_INTERVAL_MIN);
        self.refresh_at = self.refresh_at.map(|at| at.min(soon));
    }

    /// Returns the probes that are due. The caller must send each probe and report its result.
    pub(crate) fn probes(&mut self, now: Instant) -> Vec<Probe> {
        let mut probes = Vec::new();
        if self.given_only && self.nodes.len() == 1 {
            // Skip probing, because the client can only ever use this one endpoint.
            return probes;
        }
        let has_choice = !self.is_alone();
        for (at, node) in self.nodes.iter_mut().filter(|(_, node)| !node.is_visited) {
            match node.health {
                Health::Unfit(due) | Health::Failed(due) | Health::Unproven(due) if due <= now => {
                    probes.push(Probe::Ask(*at));
                }
                Health::Well if self.has_list && !node.is_listed && !node.is_unknown && node.node_id == 0 => {
                    probes.push(Probe::Identify(*at));
                }
                // Measure a new node's distance right away.
                Health::Well if has_choice && (1..SAMPLES).contains(&node.round_trips.len()) => {
                    probes.push(Probe::Ask(*at));
                }
                _ => continue,
            }
            node.is_visited = true;
        }
        if self.refresh_at.is_none_or(|at| at <= now) {
            // Rotate through the healthy nodes, because any single node's server list may be stale.
            let is_able = |(_, node): &(&NodeRef, &mut Node)| node.health == Health::Well && !node.is_visited;
            let last = self.asked;
            let able = self.nodes.iter_mut().filter(is_able).min_by_key(|(at, _)| (**at <= last, **at));
            if let Some((at, node)) = able {
                probes.push(Probe::Ask(*at));
                node.is_visited = true;
                self.asked = *at;
                self.refreshed = Some(now);
                self.refresh_at = Some(now + REFRESH_INTERVAL);
            }
        }
        probes
    }

    /// Returns the initial probes, one for each configured endpoint. The caller must send each probe and report its
    /// result.
    pub(crate) fn first_probes(&mut self, now: Instant) -> Vec<Probe> {
        (self.refreshed, self.refresh_at) = (Some(now), Some(now + REFRESH_INTERVAL));
        let given = self.nodes.iter_mut().filter(|(_, node)| node.is_given);
        given
            .map(|(at, node)| {
                node.is_visited = true;
                Probe::Ask(*at)
            })
            .collect()
    }

    /// Marks a node as failed if its probe is still unanswered. Failed nodes are only used as a last resort.
    pub(crate) fn leave_silent(&mut self, now: Instant) {
        for node in self.nodes.values_mut().filter(|node| node.is_visited && node.health == Health::Well) {
            node.health = Health::Failed(now);
        }
    }

    /// Returns whether `endpoint` previously led to a node of the client's own cluster. Another cluster's node answers
    /// there now, and `advertised` is that node's advertised address.
    ///
    /// Also returns `true` if the client cannot tell, because it has never reached its own cluster at any endpoint.
    pub(crate) fn had_node_at(&self, endpoint: &str, advertised: &str) -> bool {
        let given = || self.nodes.values().filter(|node| node.is_given);
        // `endpoint` may be an alias, such as a DNS name, that the client has not matched to a member yet. So also
        // compare `advertised` with the address of each member that has no known endpoint.
        let lacks_endpoint = |member: &Node| member.is_listed && given().all(|node| node.node_id != member.node_id);
        given().all(|node| !node.is_home)
            || given().any(|node| node.is_home && node.address == endpoint)
            || self.nodes.values().any(|member| member.address == advertised && lacks_endpoint(member))
    }

    /// Returns `true` if more than one endpoint is configured.
    pub(crate) fn has_choice(&self) -> bool {
        self.nodes.values().filter(|node| node.is_given).count() > 1
    }

    /// Updates the routing table from a node's server list. The list is empty if the node hasn't joined a cluster yet.
    pub(crate) fn answered(&mut self, at: NodeRef, list: &[Listed], now: Instant) {
        let has_leader = list.iter().any(|listed| listed.is_leader);
        if let Some(node) = self.nodes.get_mut(&at) {
            node.is_visited = false;
            node.health = if has_leader { Health::Well } else { Health::Unfit(now + UNFIT_FOR) };
        }
        if !has_leader {
            self.refresh_soon(now);
        }
        if list.is_empty() {
            return;
        }
        self.has_list = true;
        self.leader_id = list.iter().find(|listed| listed.is_leader).map_or(0, |leader| leader.node_id);
        for (each, node) in &mut self.nodes {
            let listed = list.iter().find(|listed| listed.address == node.address);
            node.is_home = *each == at || listed.is_some() || (node.is_home && !node.is_listed);
            node.is_listed = listed.is_some();
            if let Some(listed) = listed {
                node.node_id = listed.node_id;
            }
            let leads = listed.is_some_and(|listed| listed.is_leader);
            node.leads = leads || (node.node_id != 0 && node.node_id == self.leader_id);
        }
        if self.given_only {
            return;
        }
        self.nodes.retain(|_, node| node.is_given || node.is_listed);
        for listed in list {
            if self.nodes.values().all(|node| node.address != listed.address) {
                self.add(listed.address.clone(), false, Health::Unproven(now));
                self.nodes.entry(self.last).and_modify(|node| {
                    node.node_id = listed.node_id;
                    node.leads = listed.is_leader;
                });
            }
        }
    }

    /// Records how long a node took to answer a probe.
    pub(crate) fn measured(&mut self, at: NodeRef, round_trip: Duration) {
        if let Some(node) = self.nodes.get_mut(&at) {
            if node.round_trips.len() == SAMPLES {
                node.round_trips.pop_front();
            }
            node.round_trips.push_back(round_trip);
        }
    }

    /// Records the ID that a node reported in response to a probe.
    pub(crate) fn identified(&mut self, at: NodeRef, node_id: u64) {
        if let Some(node) = self.nodes.get_mut(&at) {
            node.is_visited = false;
            node.node_id = node_id;
            node.leads |= node_id != 0 && node_id == self.leader_id;
        }
    }

    /// Records that a probe failed, and schedules the next one.
    pub(crate) fn failed(&mut self, at: NodeRef, now: Instant) {
        if let Some(node) = self.nodes.get_mut(&at) {
            node.is_visited = false;
            node.fail(now);
            self.refresh_soon(now);
        }
    }

    /// Records that a node can't report its ID, so that the ID isn't requested again.
    pub(crate) fn stayed_unknown(&mut self, at: NodeRef) {
        if let Some(node) = self.nodes.get_mut(&at) {
            node.is_visited = false;
            node.is_unknown = true;
        }
    }
}

impl Node {
    /// Returns `None` until the node has been measured often enough.
    fn round_trip(&self) -> Option<Duration> {
        self.round_trips.iter().min().copied().filter(|_| self.round_trips.len() == SAMPLES)
    }

    fn is_proven(&self) -> bool {
        !matches!(self.health, Health::Unproven(_))
    }

    fn fail(&mut self, now: Instant) {
        let doubled = PROBE_AFTER_MIN.saturating_mul(1 << self.strikes.min(10)).min(PROBE_AFTER_MAX);
        self.strikes = self.strikes.saturating_add(1);
        self.health = match self.health {
            Health::Unproven(_) => Health::Unproven(now + doubled),
            _ => Health::Failed(now + doubled),
        };
        if !self.is_listed {
            // Clear the node ID, because this address may be a proxy that routes the next connection to a different
            // node.
            self.node_id = 0;
            self.leads = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(1);

    /// Test fixture that wraps a routing table and a manually advanced clock.
    struct Play {
        routes: Routes,
        now: Instant,
        draw: u64,
    }

    impl Play {
        fn new(given: &[&str], given_only: bool) -> Self {
            let given = given.iter().map(ToString::to_string);
            Self { routes: Routes::new(given, given_only), now: Instant::now(), draw: 0 }
        }

        /// Creates a fixture with three configured nodes, with `a:1` as the leader.
        fn of_three() -> Self {
            let mut play = Self::new(&["a:1", "b:1", "c:1"], false);
            play.list("b:1", &["a:1", "b:1", "c:1"], Some("a:1"));
            play
        }

        fn node(&self, address: &str) -> NodeRef {
            let found = self.routes.nodes.iter().find(|(_, node)| node.address == address);
            *found.unwrap_or_else(|| panic!("{address} is not known: {:?}", self.routes)).0
        }

        /// Simulates receiving a server list from the node at `from`.
        fn list(&mut self, from: &str, addresses: &[&str], leader: Option<&str>) {
            let line = |address: &&str| Listed {
                address: (*address).into(),
                node_id: id(address),
                is_leader: Some(*address) == leader,
            };
            let list: Vec<_> = addresses.iter().map(line).collect();
            self.routes.answered(self.node(from), &list, self.now);
        }

        /// Returns the node addresses in the order in which one round of retries would try them.
        fn round(&mut self, want: Destination) -> Vec<String> {
            let mut tried = Vec::new();
            self.draw += 1;
            while let Some(node) = self.routes.pick(want, &tried, self.draw) {
                self.routes.ended(node, Ended::Abandoned, self.now);
                tried.push(node);
            }
            tried.into_iter().map(|node| self.routes.address(node).expect("known").to_owned()).collect()
        }

        /// Simulates 100 sequential calls and returns the distinct addresses that were tried first.
        fn first(&mut self, want: Destination) -> Vec<String> {
            let mut first: Vec<String> = (0..100).filter_map(|_| self.round(want).into_iter().next()).collect();
            first.sort();
            first.dedup();
            first
        }

        /// Starts a request, leaves it in flight, and returns the address of the selected node.
        fn begin(&mut self, want: Destination) -> String {
            self.draw += 1;
            let node = self.routes.pick(want, &[], self.draw).expect("a node should be selected");
            self.routes.address(node).expect("known").to_owned()
        }

        fn end(&mut self, address: &str, ended: Ended) {
            self.routes.ended(self.node(address), ended, self.now);
        }

        /// Returns the probes that are due, formatted as strings.
        fn probes(&mut self) -> Vec<String> {
            let probes = self.routes.probes(self.now);
            let text = |probe: Probe| match probe {
                Probe::Ask(node) => format!("ask {}", self.routes.address(node).expect("known")),
                Probe::Identify(node) => format!("identify {}", self.routes.address(node).expect("known")),
            };
            probes.into_iter().map(text).collect()
        }
    }

    fn id(address: &str) -> u64 {
        address.bytes().next().map_or(0, u64::from)
    }

    #[test]
    fn writes_go_to_the_leader_and_reads_to_the_others_by_load() {
        let mut play = Play::of_three();
        assert_eq!(play.first(Destination::Write), ["a:1"]);
        assert_eq!(play.first(Destination::Read), ["b:1", "c:1"], "followers are preferred in a tie");
        let mut busy = [play.begin(Destination::Read), play.begin(Destination::Read)];
        busy.sort();
        assert_eq!(busy, ["b:1", "c:1"]);
        assert_eq!(play.begin(Destination::Read), "a:1", "the leader now has the lowest load");
        play.end("c:1", Ended::Answered);
        assert_eq!(play.begin(Destination::Read), "c:1");
    }

    #[test]
    fn each_node_is_tried_once_per_round() {
        let mut play = Play::of_three();
        let mut asked = play.round(Destination::Write);
        assert_eq!(asked[0], "a:1");
        asked.sort();
        assert_eq!(asked, ["a:1", "b:1", "c:1"]);
    }

    #[test]
    fn a_new_leader_is_learnt_from_a_list() {
        let mut play = Play::of_three();
        play.list("c:1", &["a:1", "b:1", "c:1"], Some("b:1"));
        assert_eq!(play.first(Destination::Write), ["b:1"]);
    }

    #[test]
    fn node_without_a_leader_is_temporarily_avoided() {
        let mut play = Play::of_three();
        play.begin(Destination::Write);
        play.end("a:1", Ended::Unfit);
        assert_eq!(play.first(Destination::Write), ["b:1", "c:1"]);
        assert_eq!(play.round(Destination::Write)[2], "a:1", "the node is still tried last");
        play.now += UNFIT_FOR;
        assert_eq!(play.first(Destination::Write), ["b:1", "c:1"], "the node must pass a probe first");
        assert!(play.probes().contains(&"ask a:1".to_owned()));
        play.list("a:1", &["a:1", "b:1", "c:1"], Some("a:1"));
        assert_eq!(play.first(Destination::Write), ["a:1"]);
    }

    #[test]
    fn failed_node_is_avoided_until_a_probe_succeeds() {
        let mut play = Play::of_three();
        assert_eq!(play.probes(), ["ask a:1"], "the first list");
        play.list("a:1", &["a:1", "b:1", "c:1"], Some("a:1"));
        play.begin(Destination::Write);
        play.end("a:1", Ended::Failed);
        assert_eq!(play.round(Destination::Write).len(), 2, "calls skip the failed node");
        assert_eq!(play.probes(), [""; 0], "the probe is not due yet");
        play.now += PROBE_AFTER_MIN;
        assert_eq!(play.probes(), ["ask a:1"]);
        assert_eq!(play.probes(), [""; 0], "a probe is already in flight");
        play.routes.failed(play.node("a:1"), play.now);
        play.now += PROBE_AFTER_MIN;
        assert!(!play.probes().contains(&"ask a:1".to_owned()), "the probe delay doubles");
        play.now += PROBE_AFTER_MIN;
        assert!(play.probes().contains(&"ask a:1".to_owned()));
        play.list("a:1", &["a:1", "b:1", "c:1"], Some("b:1"));
        assert_eq!(play.round(Destination::Write).len(), 3);
        assert_eq!(play.first(Destination::Write), ["b:1"]);
    }

    #[test]
    fn new_client_avoids_endpoints_that_have_not_responded() {
        let mut play = Play::new(&["a:1", "b:1", "c:1"], false);
        assert_eq!(play.routes.first_probes(play.now).len(), 3);
        play.list("b:1", &["a:1", "b:1", "c:1"], Some("a:1"));
        play.routes.leave_silent(play.now);
        assert_eq!(play.round(Destination::Write), ["b:1"], "the silent leader is skipped");
        assert_eq!(play.round(Destination::Given)[0], "b:1");
        play.list("a:1", &["a:1", "b:1", "c:1"], Some("a:1"));
        assert_eq!(play.round(Destination::Write), ["a:1", "b:1"], "the leader is used once it responds");
    }

    #[test]
    fn all_nodes_are_tried_if_all_have_failed() {
        let mut play = Play::new(&["a:1", "b:1"], false);
        play.end("a:1", Ended::Failed);
        play.end("b:1", Ended::Failed);
        assert_eq!(play.round(Destination::Read).len(), 2);
        play.end("b:1", Ended::Answered);
        assert_eq!(play.round(Destination::Read), ["b:1"]);
    }

    #[test]
    fn discovered_node_is_used_only_after_a_probe() {
        let mut play = Play::new(&["a:1"], false);
        play.list("a:1", &["a:1", "b:1"], Some("b:1"));
        assert_eq!(play.round(Destination::Write), ["a:1"]);
        assert!(play.probes().contains(&"ask b:1".to_owned()));
        play.routes.failed(play.node("b:1"), play.now);
        assert_eq!(play.round(Destination::Write), ["a:1"], "the unreachable leader is skipped");
        play.now += PROBE_AFTER_MIN;
        assert!(play.probes().contains(&"ask b:1".to_owned()));
        play.list("b:1", &["a:1", "b:1"], Some("b:1"));
        assert_eq!(play.first(Destination::Write), ["b:1"]);
        assert_eq!(play.first(Destination::Read), ["a:1"]);
        play.list("a:1", &["a:1", "c:1"], Some("a:1"));
        assert_eq!(play.round(Destination::Write), ["a:1"], "a node that left is forgotten");
    }

    #[test]
    fn the_leader_is_found_behind_other_addresses() {
        // Simulate port forwarding. The client connects to local addresses and can't reach the addresses that the
        // members advertise.
        let mut play = Play::new(&["local:1", "local:2"], false);
        play.list("local:1", &["a:1", "b:1"], Some("b:1"));
        let mut probes = play.probes();
        probes.retain(|probe| probe.starts_with("identify"));
        assert_eq!(probes, ["identify local:1", "identify local:2"]);
        play.routes.identified(play.node("local:1"), id("a:1"));
        play.routes.identified(play.node("local:2"), id("b:1"));
        assert_eq!(play.first(Destination::Write), ["local:2"]);
        assert_eq!(play.first(Destination::Read), ["local:1"]);
        play.list("local:1", &["a:1", "b:1"], Some("a:1"));
        assert_eq!(play.first(Destination::Write), ["local:1"], "a new leader behind a known one");
        // After a failure, the endpoint must be identified again, because the forwarded port may now lead to a
        // different node.
        play.begin(Destination::Write);
        play.end("local:1", Ended::Failed);
        play.end("local:1", Ended::Answered);
        assert!(play.probes().contains(&"identify local:1".to_owned()));
        play.routes.stayed_unknown(play.node("local:1"));
        assert_eq!(play.probes(), [""; 0]);
    }

    #[test]
    fn load_balancer_is_used_only_as_a_fallback() {
        let mut play = Play::new(&["balancer:1"], false);
        play.list("balancer:1", &["a:1", "b:1"], Some("a:1"));
        play.list("a:1", &["a:1", "b:1"], Some("a:1"));
        play.list("b:1", &["a:1", "b:1"], Some("a:1"));
        assert_eq!(
            (play.first(Destination::Write), play.first(Destination::Read)),
            (vec!["a:1".into()], vec!["b:1".into()])
        );
        for address in ["a:1", "b:1"] {
            play.end(address, Ended::Failed);
        }
        assert_eq!(play.round(Destination::Write), ["balancer:1"]);
    }

    #[test]
    fn single_routing_uses_only_configured_endpoints() {
        let mut play = Play::new(&["a:1", "b:1"], true);
        play.list("a:1", &["a:1", "b:1", "c:1"], Some("b:1"));
        assert_eq!(play.round(Destination::Write), ["b:1", "a:1"], "the leader first");
        play.list("a:1", &["a:1", "b:1", "c:1"], Some("c:1"));
        assert_eq!(play.first(Destination::Write), ["a:1", "b:1"]);
        let mut alone = Play::new(&["a:1"], true);
        alone.end("a:1", Ended::Failed);
        alone.now += REFRESH_INTERVAL;
        assert_eq!(alone.probes(), [""; 0], "a single endpoint is never probed");
    }

    #[test]
    fn admin_requests_go_to_configured_endpoints() {
        let mut play = Play::new(&["b:1", "a:1"], false);
        play.list("a:1", &["a:1", "c:1"], Some("c:1"));
        play.list("c:1", &["a:1", "c:1"], Some("c:1"));
        assert_eq!(play.round(Destination::Given), ["b:1", "a:1"], "in this order");
        play.end("b:1", Ended::Failed);
        assert_eq!(play.round(Destination::Given), ["a:1", "b:1"]);
    }

    #[test]
    fn server_list_is_refreshed_periodically_and_after_failures() {
        let mut play = Play::new(&["a:1", "b:1"], false);
        assert_eq!(play.probes(), ["ask a:1"]);
        play.list("a:1", &["a:1", "b:1"], Some("a:1"));
        play.now += REFRESH_INTERVAL - SOON;
        assert_eq!(play.probes(), [""; 0]);
        play.now += SOON;
        assert_eq!(play.probes(), ["ask b:1"], "refreshes rotate between nodes");
        play.list("b:1", &["a:1", "b:1"], Some("a:1"));
        play.now += SOON;
        play.end("a:1", Ended::Unfit);
        assert_eq!(play.probes(), [""; 0], "refreshes are rate limited");
        play.now += REFRESH_INTERVAL_MIN;
        assert_eq!(play.probes(), ["ask b:1"]);
        play.list("b:1", &["a:1", "b:1"], None);
        assert_eq!(play.probes(), [""; 0], "there is no healthy node to query");
        play.now += REFRESH_INTERVAL_MIN;
        assert_eq!(play.probes(), ["ask a:1"], "the probe delay has elapsed");
    }

    /// Restarts each node at a new address. The client must keep working after all of its configured addresses have
    /// become invalid.
    #[test]
    fn client_follows_nodes_to_new_addresses() {
        const STEP: Duration = Duration::from_millis(5);
        for (down, between) in [(50, 1_000), (300, 20), (300, 300), (300, 2_000), (2_000, 100), (2_000, 6_000)] {
            for is_orderly in [true, false] {
                let mut play = Play::of_three();
                let began = play.now;
                // Returns a node's address at the given time: port 1 before its restart, `None` while it is down, and
                // port 2 afterwards.
                let at = |node: u64, now: Instant| {
                    let stops = Duration::from_millis(1_000 + node * (down + between));
                    let since = (now - began).checked_sub(stops);
                    let name = ["a", "b", "c"][usize::try_from(node).expect("small")];
                    match since {
                        None => Some(format!("{name}:1")),
                        Some(since) if since < Duration::from_millis(down) => None,
                        Some(_) => Some(format!("{name}:2")),
                    }
                };
                let (mut seen, mut served) = (vec![format!("a:1"), format!("b:1"), format!("c:1")], play.now);
                while play.now < began + Duration::from_secs(30) {
                    play.now += STEP;
                    let now = play.now;
                    let here: Vec<_> = (0..3).filter_map(|node| at(node, now)).collect();
                    for address in &here {
                        let known = seen.iter_mut().find(|known| known[..1] == address[..1]).expect("one of three");
                        known.clone_from(address);
                    }
                    let list: Vec<&str> = seen.iter().map(String::as_str).collect();
                    for want in [Destination::Write, Destination::Write, Destination::Read] {
                        let mut tried = Vec::new();
                        while let Some(node) = play.routes.pick(want, &tried, play.draw) {
                            play.draw += 1;
                            let address = play.routes.address(node).expect("known").to_owned();
                            if here.contains(&address) {
                                play.end(&address, Ended::Answered);
                                served = now;
                                break;
                            }
                            let has_just_stopped = is_orderly && tried.is_empty();
                            play.end(&address, if has_just_stopped { Ended::Unfit } else { Ended::Failed });
                            tried.push(node);
                        }
                        for probe in play.probes() {
                            let (_, address) = probe.split_once(' ').expect("a probe description");
                            match here.iter().any(|here| here == address) {
                                true => play.list(address, &list, Some(list[0])),
                                false => play.routes.failed(play.node(address), now),
                            }
                        }
                    }
                    let alone = now - served;
                    assert!(alone < Duration::from_secs(1), "{down} {between} {is_orderly}: {:?}", play.routes);
                }
            }
        }
    }

    #[test]
    fn reads_go_to_the_nearest_healthy_nodes() {
        let now = Instant::now();
        let mut routes = Routes::new(["near", "also near", "far"].map(String::from), true);
        for (at, micros) in [(1, 200), (2, 500), (3, 1200)] {
            // The first probe includes the time to connect.
            for micros in [9000, micros + 50, micros, micros + 2000] {
                routes.measured(NodeRef(at), Duration::from_micros(micros));
            }
        }
        let picked = |routes: &mut Routes| {
            let picks = (0..20).filter_map(|draw| routes.pick(Destination::Read, &[], draw));
            picks.map(|node| node.0).collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(picked(&mut routes), [1, 2].into());
        routes.saw(NodeRef(1), Ended::Failed, now);
        routes.saw(NodeRef(2), Ended::Unfit, now);
        assert_eq!(picked(&mut routes), [3].into());
    }
}
