//! Cluster membership and failure detection, compatible with HashiCorp's memberlist.
//!
//! This module implements the SWIM protocol. Each node probes one peer at a time and gossips updates to a few random
//! peers, so the load per node does not grow with the cluster. The Lifeguard extensions make a slow node wait longer
//! before it suspects its peers. Membership changes are reported as [`Fact`]s. Serf features such as intents, tags and
//! events are left to the [`Delegate`].
//!
//! The module does no I/O. Each call takes the current monotonic time and appends [`Output`]s, which the caller must
//! execute in order. The caller must also call [`Gossip::tick`] no later than [`Gossip::next_tick`].
//!
//! `claims` applies membership messages, `probe` detects failures, `exchange` syncs the full state, and [`Broadcasts`]
//! queues outgoing updates.
//!
//! # Invariants
//!
//! - The local node is always in the node table, and is alive until it leaves.
//! - A node is suspect if and only if it has a deadline in `suspicions`.
//! - Peers cannot cause unbounded memory use. There are limits on the node table ([`NODES_MAX`]), the broadcast queue
//!   (one message per node) and relayed pings (`RELAYS_MAX`).

mod awareness;
mod broadcasts;
mod claims;
mod config;
mod counters;
mod exchange;
mod node;
mod probe;
mod suspicion;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::wire::Text;
use crate::wire::memberlist::{Ack, Alive, Dead, Liveness, Message, NodeState, StreamMessage};

use awareness::Awareness;
use node::Nodes;
use probe::{Probe, Relays};
use suspicion::Suspicions;

pub use broadcasts::{BroadcastId, Broadcasts, sends_max};
pub use claims::NAME_BYTES_MAX;
pub use config::{Config, PACKET_BYTES_MAX};
pub use counters::Counters;
pub use node::{NODES_MAX, Node};

/// Size of a compound message's header: one byte for the type and one for the number of parts.
const COMPOUND_HEAD_BYTES: usize = 2;
/// Size of the length field that a compound message stores for each of its parts.
const COMPOUND_PART_BYTES: usize = 2;
/// Maximum number of parts in a compound message. The count is encoded as a single byte.
const COMPOUND_PARTS_MAX: usize = 255;

/// Hooks that let a higher layer, such as Serf, add its own data to gossip packets and state syncs.
pub trait Delegate {
    /// Returns encoded [`Message::User`] messages to broadcast, up to a total of `limit` bytes. Each message counts as
    /// its length plus `overhead`.
    fn broadcasts(&mut self, overhead: usize, limit: usize) -> Vec<Bytes>;

    /// Returns the encoded application state to include in a full state sync.
    fn local_state(&mut self, join: bool) -> Bytes;
}

/// Identifies an outbound connection requested by `Output::Dial`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DialId(u64);

/// An action or notification that the gossip state machine passes to its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram.
    Send {
        /// Destination address.
        to: SocketAddr,
        /// The encoded messages to pack into the datagram. Never empty.
        messages: Vec<Bytes>,
        /// Whether to add a checksum. Only set if the receiver is known to support checksums.
        crc: bool,
    },
    /// Open a connection, send the message, and read the response if one is expected. Report the result to
    /// [`Gossip::dial_finished`].
    Dial {
        /// Connection ID to pass to [`Gossip::dial_finished`].
        id: DialId,
        /// Address to connect to.
        to: SocketAddr,
        /// The request to send.
        message: StreamMessage,
        /// Whether to wait for a response.
        awaits_answer: bool,
        /// Overall timeout for connecting, sending the request and reading the response.
        timeout: Duration,
    },
    /// A notification for the Serf layer, such as a membership change.
    Fact(Fact),
}

/// A notification from the gossip layer to the Serf layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fact {
    /// A node joined the cluster, or rejoined after it had failed or left.
    Joined(Node),
    /// A node's tags or address changed.
    Updated(Node),
    /// A node failed or left the cluster.
    Gone(Node),
    /// An `Alive` message was ignored because its node name is already in use at a different address.
    Conflict {
        /// The current owner of the name, which may be the local node.
        known: Node,
        /// The `Alive` message of the conflicting node.
        other: Alive,
    },
    /// An application message was received from a peer.
    User(Bytes),
    /// A peer's application state was received during a full state sync.
    RemoteState {
        /// Whether the state sync is part of a join.
        join: bool,
        /// The peer's encoded application state.
        state: Bytes,
    },
    /// A join started by [`Gossip::join`] has finished.
    JoinFinished {
        /// The ID returned by `Gossip::join`.
        id: DialId,
        /// The nodes in the peer's response, or the reason the join failed.
        result: Result<Vec<NodeState>, String>,
    },
    /// The local node has finished broadcasting its leave message.
    Left,
}

/// Progress of the local node's graceful leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leaving {
    No,
    /// The leave message is still being broadcast.
    Telling(BroadcastId),
    Told,
}

/// The state machine of the SWIM gossip protocol. See the module documentation for how to drive it.
#[derive(Debug)]
pub struct Gossip {
    config: Config,
    rng: StdRng,
    nodes: Nodes,
    suspicions: Suspicions,
    awareness: Awareness,
    broadcasts: Broadcasts,
    leaving: Leaving,

    /// The probe in progress, if any.
    probe: Option<Probe>,
    relays: Relays,
    /// Connection ID of the periodic state sync in progress, if any.
    push_pull: Option<DialId>,
    joins: BTreeSet<DialId>,
    next_seq_no: u32,
    next_dial: u64,

    /// Time at which the next probe is due.
    probe_at: Duration,
    gossip_at: Duration,
    push_pull_at: Duration,
    /// Time of the most recent call into the state machine. Used to detect that the process was suspended.
    ran_at: Duration,
    counters: Counters,
}

impl Gossip {
    /// Creates a node with no known peers. `meta` holds the node's encoded tags. Peers ignore the node if `meta` is
    /// longer than [`META_BYTES_MAX`](crate::wire::memberlist::META_BYTES_MAX).
    pub fn new(config: Config, meta: Bytes, mut rng: StdRng, now: Duration) -> Self {
        let alive = Alive {
            incarnation: 1,
            node: config.name.clone(),
            addr: config.addr,
            port: config.port,
            meta,
            versions: Some(config.versions),
        };
        let mut broadcasts = Broadcasts::default();
        let me = Node::new(now, &alive, config.versions);
        broadcasts.push(Some(config.name.clone()), Message::Alive(alive).encode());
        // Start each timer at a random offset, so that nodes started together do not run in lockstep.
        let mut phase = |interval: Duration| now + rng.random_range(Duration::ZERO..=interval);
        Self {
            probe_at: phase(config.probe_interval),
            gossip_at: phase(config.gossip_interval),
            push_pull_at: phase(config.push_pull_interval),
            ran_at: now,
            nodes: Nodes::new(me),
            suspicions: Suspicions::default(),
            awareness: Awareness::new(config.health_score_max),
            broadcasts,
            leaving: Leaving::No,
            probe: None,
            relays: Relays::default(),
            push_pull: None,
            joins: BTreeSet::new(),
            // Start at a random sequence number, so that a delayed ack from before a restart does not match a new
            // probe.
            next_seq_no: rng.random(),
            next_dial: 0,
            counters: Counters::default(),
            config,
            rng,
        }
    }

    /// Handles a message received in a datagram.
    pub fn receive(
        &mut self,
        now: Duration,
        from: SocketAddr,
        message: Message,
        d: &mut dyn Delegate,
        out: &mut Vec<Output>,
    ) {
        self.wake(now);
        self.counters.messages_received += 1;
        match message {
            Message::Ping(ping) => self.pinged(from, ping, d, out),
            Message::IndirectPing(request) => self.asked_to_probe(now, from, request, d, out),
            Message::Ack(ack) => self.acked(ack.seq_no, d, out),
            Message::Nack(nack) => self.nacked(nack.seq_no),
            Message::Suspect(suspect) => self.suspect(now, suspect),
            Message::Alive(alive) => self.alive(now, alive, out),
            Message::Dead(dead) => self.dead(now, dead, out),
            Message::User(bytes) => out.push(Output::Fact(Fact::User(bytes))),
        }
        self.finish_leaving(out);
    }

    /// Handles a request received over TCP and returns the response to send, if any.
    pub fn answer(
        &mut self,
        now: Duration,
        message: StreamMessage,
        d: &mut dyn Delegate,
        out: &mut Vec<Output>,
    ) -> Option<StreamMessage> {
        self.wake(now);
        match message {
            StreamMessage::PushPull(state) => Some(self.exchanged(now, state, d, out)),
            StreamMessage::Ping(ping) if self.is_meant(&ping.node) => {
                Some(StreamMessage::Ack(Ack { seq_no: ping.seq_no, payload: Bytes::new() }))
            }
            StreamMessage::User(bytes) => {
                out.push(Output::Fact(Fact::User(bytes)));
                None
            }
            StreamMessage::Ping(_) | StreamMessage::Ack(_) | StreamMessage::Error(_) => None,
        }
    }

    /// Handles the result of an outbound connection that was requested by `Output::Dial`.
    pub fn dial_finished(
        &mut self,
        now: Duration,
        id: DialId,
        result: Result<Option<StreamMessage>, String>,
        out: &mut Vec<Output>,
    ) {
        self.wake(now);
        if self.joins.remove(&id) {
            let result = self.answered(now, true, result, out);
            out.push(Output::Fact(Fact::JoinFinished { id, result }));
        } else if self.push_pull == Some(id) {
            self.push_pull = None;
            // Ignore a failed state sync. The next sync picks a new random peer, and probes take care of failure
            // detection.
            let _ = self.answered(now, false, result, out);
        } else {
            self.acked_by_stream(id, result);
        }
    }

    /// Runs all timers that are due. Must be called no later than [`next_tick`](Self::next_tick). Calling it earlier is
    /// harmless.
    pub fn tick(&mut self, now: Duration, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        self.wake(now);
        self.tick_relays(now, d, out);
        self.tick_probe(now, d, out);
        while let Some(node) = self.suspicions.expired(now) {
            self.declare_dead(now, node, out);
        }
        if self.gossip_at <= now {
            self.gossip(now, d, out);
            self.gossip_at = after(now, self.gossip_at, self.config.gossip_interval);
        }
        if self.push_pull_at <= now {
            self.begin_push_pull(d, out);
            let interval = exchange::interval(self.config.push_pull_interval, self.nodes.len());
            self.push_pull_at = after(now, self.push_pull_at, interval);
        }
        self.finish_leaving(out);
    }

    /// Returns the time at which the next timer expires.
    pub fn next_tick(&self) -> Duration {
        let fixed = self.gossip_at.min(self.push_pull_at).min(self.next_probe_step());
        let others = [self.relays.next_deadline(), self.suspicions.next_deadline()];
        others.into_iter().flatten().fold(fixed, Duration::min)
    }

    /// Starts joining a cluster by syncing state with the node at `to`. The result is reported as
    /// [`Fact::JoinFinished`].
    pub fn join(&mut self, now: Duration, to: SocketAddr, d: &mut dyn Delegate, out: &mut Vec<Output>) -> DialId {
        self.wake(now);
        let id = self.dial_push_pull(to, true, d, out);
        self.joins.insert(id);
        id
    }

    /// Starts broadcasting that this node is leaving, and emits [`Fact::Left`] when the broadcast is done.
    ///
    /// The caller should keep driving the state machine until shutdown, because the node still responds to pings and
    /// forwards gossip.
    pub fn leave(&mut self, now: Duration, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        self.wake(now);
        if self.leaving != Leaving::No {
            return;
        }
        let me = self.nodes.me_mut();
        me.become_state(now, Liveness::Left);
        let dead = Dead { incarnation: me.incarnation, node: me.name.clone(), from: me.name.clone() };
        let id = self.broadcasts.push(Some(dead.node.clone()), Message::Dead(dead).encode());
        self.leaving = Leaving::Telling(id);
        self.gossip(now, d, out);
        self.finish_leaving(out);
    }

    /// Replaces this node's encoded tags and broadcasts the change. `meta` must not be longer than
    /// [`META_BYTES_MAX`](crate::wire::memberlist::META_BYTES_MAX).
    pub fn set_meta(&mut self, now: Duration, meta: Bytes) {
        self.wake(now);
        let me = self.nodes.me_mut();
        me.meta = meta;
        if self.leaving == Leaving::No {
            me.incarnation = me.incarnation.saturating_add(1);
            let alive = me.to_alive();
            self.broadcast(alive.node.clone(), &Message::Alive(alive));
        }
    }

    /// Sends an application message directly to one node.
    pub fn send_user(&mut self, to: SocketAddr, bytes: Bytes, out: &mut Vec<Output>) {
        self.send_all(to, vec![Message::User(bytes).encode()], false, out);
    }

    /// Looks up a node by name. Nodes that recently failed or left are included.
    pub fn node(&self, name: &Text) -> Option<&Node> {
        self.nodes.get(name)
    }

    /// Returns all known nodes, including the local node, sorted by name.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> + Clone {
        self.nodes.iter()
    }

    /// Returns the local node's health score. Zero means healthy, and higher is worse.
    pub fn health_score(&self) -> u32 {
        self.awareness.score()
    }

    /// Returns the statistics collected since the node started.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the number of messages in the broadcast queue.
    pub fn queued(&self) -> usize {
        self.broadcasts.len()
    }

    /// Compensates for time during which the process was suspended, for example by SIGSTOP or system sleep.
    ///
    /// A suspended process cannot receive responses, so expired timeouts do not mean that peers have failed. Suspicion
    /// deadlines are therefore extended by the length of the pause, and the current probe is abandoned.
    fn wake(&mut self, now: Duration) {
        let late = now.saturating_sub(self.next_tick().max(self.ran_at));
        self.ran_at = self.ran_at.max(now);
        if late >= self.config.probe_interval {
            self.suspicions.postpone(late);
            self.abandon_probe(now);
        }
    }

    /// Runs one gossip round, sending queued broadcasts to a few random peers.
    fn gossip(&mut self, now: Duration, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        let to_the_dead = self.config.gossip_to_the_dead;
        let nodes = self.nodes.sample(&mut self.rng, self.config.gossip_nodes, |node| match node.state {
            Liveness::Alive | Liveness::Suspect => true,
            Liveness::Dead => now.saturating_sub(node.since) <= to_the_dead,
            Liveness::Left => false,
        });
        for node in nodes {
            let limit = self.config.packet_bytes_max.saturating_sub(COMPOUND_HEAD_BYTES);
            let messages = self.take_broadcasts(limit, d);
            if messages.is_empty() {
                return;
            }
            self.send_all(node.socket_addr(), messages, node.speaks(CRC_PROTOCOL), out);
        }
    }

    /// Returns queued broadcasts up to a total of `limit` bytes. Membership updates take priority over the delegate's
    /// messages.
    fn take_broadcasts(&mut self, limit: usize, d: &mut dyn Delegate) -> Vec<Bytes> {
        let sends = sends_max(self.config.retransmit_mult, self.nodes.len());
        let mut messages = self.broadcasts.take(COMPOUND_PART_BYTES, limit, sends);
        let used = messages.iter().map(|message| COMPOUND_PART_BYTES + message.len()).sum::<usize>();
        let left = limit.saturating_sub(used);
        if left > COMPOUND_PART_BYTES + 1 {
            messages.append(&mut d.broadcasts(COMPOUND_PART_BYTES, left));
        }
        messages
    }

    /// Sends a message and fills the rest of the datagram with queued broadcasts.
    fn send(&mut self, to: SocketAddr, message: &Message, d: &mut dyn Delegate, out: &mut Vec<Output>) {
        let mut messages = vec![message.encode()];
        let used = COMPOUND_HEAD_BYTES + COMPOUND_PART_BYTES + messages[0].len();
        let mut news = self.take_broadcasts(self.config.packet_bytes_max.saturating_sub(used), d);
        messages.append(&mut news);
        self.send_all(to, messages, false, out);
    }

    /// Sends encoded messages in datagrams of at most `COMPOUND_PARTS_MAX` messages each. The caller must enforce the
    /// byte limit.
    fn send_all(&mut self, to: SocketAddr, mut messages: Vec<Bytes>, crc: bool, out: &mut Vec<Output>) {
        while !messages.is_empty() {
            let rest = messages.split_off(messages.len().min(COMPOUND_PARTS_MAX));
            self.counters.datagrams_sent += 1;
            self.counters.messages_sent += messages.len() as u64;
            out.push(Output::Send { to, messages, crc });
            messages = rest;
        }
    }

    /// Queues a broadcast about a node, replacing any queued broadcast about the same node.
    fn broadcast(&mut self, about: Text, message: &Message) {
        self.broadcasts.push(Some(about), message.encode());
    }

    /// Returns `true` if a message addressed to `name` is for the local node. An empty name matches any node.
    fn is_meant(&self, name: &Text) -> bool {
        name.is_empty() || self.nodes.is_me(name)
    }

    fn finish_leaving(&mut self, out: &mut Vec<Output>) {
        if let Leaving::Telling(id) = self.leaving
            && (!self.broadcasts.is_queued(id) || !self.nodes.anybody_else())
        {
            self.leaving = Leaving::Told;
            out.push(Output::Fact(Fact::Left));
        }
    }

    fn seq_no(&mut self) -> u32 {
        self.next_seq_no = self.next_seq_no.wrapping_add(1);
        self.next_seq_no
    }

    fn dial_id(&mut self) -> DialId {
        self.next_dial += 1;
        DialId(self.next_dial)
    }
}

/// First memberlist protocol version that supports pings over TCP.
const STREAM_PING_PROTOCOL: u8 = 3;
/// First memberlist protocol version that supports nacks.
const NACK_PROTOCOL: u8 = 4;
/// First memberlist protocol version that supports checksums.
const CRC_PROTOCOL: u8 = 5;

/// Returns the next deadline of a periodic timer that was last due at `due`. Missed ticks are skipped.
fn after(now: Duration, due: Duration, interval: Duration) -> Duration {
    let next = due + interval;
    if next > now { next } else { now + interval }
}
