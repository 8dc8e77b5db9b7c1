//! The Serf protocol, built on the failure detection in [`gossip`].
//!
//! Serf adds join and leave intents, which distinguish a graceful leave from a failure and are ordered by Lamport
//! clocks. It also reaps old members, reconnects to failed members, and provides user events, queries and key
//! management.
//!
//! [`Serf`] is a state machine that does no I/O. The caller passes in the monotonic time and incoming messages, and
//! executes the actions returned by [`take_outputs`](Serf::take_outputs). The state machine owns the [`Codec`] because
//! keys can change at runtime. Datagrams are therefore passed as raw bytes, while the caller decodes TCP streams using
//! [`Serf::codec`].
//!
//! Membership is implemented in `members`, `intents`, `conflict` and `reaper`. Messaging and key management are in
//! `events`, `queries` and `internal_queries`.

mod broadcasts;
mod clock;
mod config;
mod conflict;
mod counters;
mod events;
mod intents;
mod internal_queries;
mod key_report;
mod layer;
mod member;
mod members;
mod output;
mod queries;
mod reaper;
mod recent;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tracing::debug;

use crate::gossip::{self, DialId, Fact, Gossip};
use crate::wire::memberlist::{Liveness, META_BYTES_MAX, NodeState, StreamMessage};
use crate::wire::serf::{JoinIntent, LamportTime, LeaveIntent, Message, PushPull, Tags, UserEvent, encode_tags};
use crate::wire::{Codec, Text};
use broadcasts::Kind;
use clock::Clock;
use intents::Life;
use layer::Layer;
use queries::Asked;
use reaper::Timers;

pub use config::Config;
pub use counters::Counters;
pub use events::EVENT_BYTES_MAX;
pub use internal_queries::KeyCommand;
pub use key_report::KeyReport;
pub use member::{Member, Status};
pub use output::{Event, Namesake, Output, Query, QueryAnswer, QueryId};
pub use queries::{QUERY_BYTES_MAX, QueryOptions};

/// Maximum encoded size of a node's tags, in bytes. The tags are included in every `Alive` message.
pub const TAGS_BYTES_MAX: usize = META_BYTES_MAX;

/// Tag with which a node advertises that it has the gossip encryption keys. The tag is only checked while the cluster
/// migrates from plaintext to encryption.
pub const HAS_KEYS: &str = "has_keys";

/// Error returned when a message cannot be sent. The node's state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The message exceeds the size limit.
    #[error("the encoded size of {size} bytes exceeds the limit of {max} bytes")]
    TooLarge {
        /// Encoded size of the message, in bytes.
        size: usize,
        /// Maximum allowed size, in bytes.
        max: usize,
    },
    /// Too many queries are in flight. Retry after some of them have finished.
    #[error("too many queries are in flight; retry later")]
    TooMany,
    /// The deadline for responding to the query has passed.
    #[error("the deadline for responding to the query has passed")]
    TooLate,
}

impl SendError {
    fn check(size: usize, max: usize) -> Result<(), Self> {
        if size > max { Err(Self::TooLarge { size, max }) } else { Ok(()) }
    }
}

/// The reason why a join was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// The application requested the join.
    Join,
    /// The node is trying to reconnect to a failed member.
    Reconnect,
}

/// The protocol state machine of one Serf node.
#[derive(Debug)]
pub struct Serf {
    config: Config,
    gossip: Gossip,
    layer: Layer,
    rng: StdRng,
    /// Whether the local node is alive, leaving or has left.
    life: Life,
    /// Joins in progress, keyed by connection ID.
    joins: BTreeMap<DialId, Purpose>,
    /// Queries sent by this node that are still collecting responses.
    asked: BTreeMap<QueryId, Asked>,
    /// Members scheduled for removal after a forced leave, with the time at which to remove each one.
    prunes: BTreeMap<Text, Duration>,
    timers: Timers,
    counters: Counters,
    /// Outputs of the gossip layer that have not been processed yet.
    effects: Vec<gossip::Output>,
    outputs: Vec<Output>,
}

impl Serf {
    /// Creates a node with no known peers. `rng` generates the encryption nonces, so its seed must be unpredictable and
    /// must never be reused.
    ///
    /// # Errors
    ///
    /// Fails if the encoded tags exceed the size limit.
    pub fn new(config: Config, mut rng: StdRng, now: Duration) -> Result<Self, SendError> {
        let meta = meta(&config.tags)?;
        let mut below = config.gossip.clone();
        below.packet_bytes_max = below.packet_bytes_max.saturating_sub(config.codec.overhead());
        let mut serf = Self {
            gossip: Gossip::new(below, meta, StdRng::from_rng(&mut rng), now),
            layer: Layer::new(config.gossip.retransmit_mult),
            rng,
            life: Life::Alive,
            joins: BTreeMap::new(),
            asked: BTreeMap::new(),
            prunes: BTreeMap::new(),
            timers: Timers::new(now, config.reap_interval, config.reconnect_interval),
            counters: Counters::default(),
            effects: Vec::new(),
            outputs: Vec::new(),
            config,
        };
        if let Some(me) = serf.gossip.node(&serf.config.gossip.name) {
            let event = serf.layer.members.joined(now, me);
            serf.emit(Some(event));
        }
        Ok(serf)
    }

    /// Handles a received datagram. Datagrams that cannot be decoded are counted and dropped.
    pub fn receive(&mut self, now: Duration, from: SocketAddr, datagram: &[u8]) {
        match self.config.codec.open(datagram) {
            Ok(messages) => {
                for message in messages {
                    self.gossip.receive(now, from, message, &mut self.layer, &mut self.effects);
                }
            }
            Err(error) => {
                self.counters.datagrams_refused += 1;
                debug!(%from, %error, "dropped an invalid gossip datagram");
            }
        }
        self.settle(now);
    }

    /// Handles a request from an inbound connection and returns the response to send, if any.
    pub fn answer(&mut self, now: Duration, message: StreamMessage) -> Option<StreamMessage> {
        let answer = self.gossip.answer(now, message, &mut self.layer, &mut self.effects);
        self.settle(now);
        answer
    }

    /// Handles the result of an outbound connection that was requested by [`Output::Dial`].
    pub fn dial_finished(&mut self, now: Duration, id: DialId, result: Result<Option<StreamMessage>, String>) {
        self.gossip.dial_finished(now, id, result, &mut self.effects);
        self.settle(now);
    }

    /// Runs all timers that are due. Must be called no later than [`next_tick`](Self::next_tick).
    pub fn tick(&mut self, now: Duration) {
        self.gossip.tick(now, &mut self.layer, &mut self.effects);
        self.run_timers(now);
        self.finish_queries(now);
        self.settle(now);
    }

    /// Returns the time at which the next timer expires.
    pub fn next_tick(&self) -> Duration {
        let others = [self.life.deadline(), self.next_query_deadline(), self.prunes.values().min().copied()];
        let regular = self.gossip.next_tick().min(self.timers.next());
        others.into_iter().flatten().fold(regular, Duration::min)
    }

    /// Removes and returns the pending outputs. The caller must execute them in order.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.outputs)
    }

    /// Starts joining a cluster through the node at `to`. The result is reported as [`Output::JoinFinished`].
    pub fn join(&mut self, now: Duration, to: SocketAddr) -> DialId {
        let id = self.gossip.join(now, to, &mut self.layer, &mut self.effects);
        self.joins.insert(id, Purpose::Join);
        self.settle(now);
        id
    }

    /// Replaces this node's tags and broadcasts the change.
    ///
    /// # Errors
    ///
    /// Fails and keeps the current tags if the new tags are too large.
    pub fn set_tags(&mut self, now: Duration, tags: Tags) -> Result<(), SendError> {
        let meta = meta(&tags)?;
        self.config.tags = tags;
        self.gossip.set_meta(now, meta);
        if let Some(me) = self.gossip.node(&self.config.gossip.name) {
            let event = self.layer.members.updated(now, me);
            self.emit(Some(event));
        }
        self.settle(now);
        Ok(())
    }

    /// Returns all known members of the cluster, including the local node.
    pub fn members(&self) -> &BTreeMap<Text, Member> {
        self.layer.members.all()
    }

    /// Returns the message codec, which holds the current encryption keys.
    pub fn codec(&self) -> &Codec {
        &self.config.codec
    }

    /// Returns the codec for messages to the given peer. Encryption is disabled if the peer still needs plaintext.
    pub fn codec_for(&self, to: SocketAddr) -> Codec {
        if self.gets_plain(to) { self.config.codec.without_keys() } else { self.config.codec.clone() }
    }

    /// Returns `true` if encryption must be skipped for the peer at `to`. While a cluster migrates to encryption, only
    /// peers with the `HAS_KEYS` tag receive encrypted messages.
    fn gets_plain(&self, to: SocketAddr) -> bool {
        let has_keys = |member: &Member| member.addr == to && member.tags.contains_key(&Text::from(HAS_KEYS));
        self.config.codec.takes_plain && !self.members().values().any(has_keys)
    }

    /// Returns the statistics collected since the node started.
    pub fn counters(&self) -> Counters {
        Counters { gossip: *self.gossip.counters(), ..self.counters }
    }

    /// Returns the local node's health score. Zero means healthy, and higher is worse.
    pub fn health_score(&self) -> u32 {
        self.gossip.health_score()
    }

    /// Processes the gossip layer's pending outputs until none remain.
    fn settle(&mut self, now: Duration) {
        loop {
            for effect in std::mem::take(&mut self.effects) {
                match effect {
                    gossip::Output::Send { to, messages, crc } => {
                        let bytes = match self.gets_plain(to) {
                            true => self.config.codec.without_keys().seal(&messages, crc, &mut self.rng),
                            false => self.config.codec.seal(&messages, crc, &mut self.rng),
                        };
                        self.outputs.push(Output::Datagram { to, bytes });
                    }
                    gossip::Output::Dial { id, to, message, awaits_answer, timeout } => {
                        self.outputs.push(Output::Dial { id, to, message, awaits_answer, timeout })
                    }
                    gossip::Output::Fact(fact) => self.fact(now, fact),
                }
            }
            self.go_on_leaving(now);
            if self.effects.is_empty() {
                return;
            }
        }
    }

    fn fact(&mut self, now: Duration, fact: Fact) {
        match fact {
            Fact::Joined(node) => {
                let event = self.layer.members.joined(now, &node);
                self.emit(Some(event));
            }
            Fact::Updated(node) => {
                let event = self.layer.members.updated(now, &node);
                self.emit(Some(event));
            }
            Fact::Gone(node) => {
                let event = self.layer.members.gone(now, &node.name, node.state == Liveness::Left);
                self.emit(event);
            }
            Fact::Conflict { known, other } => self.conflict(now, &known, &other),
            Fact::User(raw) => self.user_message(now, raw),
            Fact::RemoteState { join, state } => self.merge(now, join, &state),
            Fact::JoinFinished { id, result } => self.join_finished(now, id, result),
            Fact::Left => self.parted(now),
        }
    }

    fn join_finished(&mut self, now: Duration, id: DialId, result: Result<Vec<NodeState>, String>) {
        match self.joins.remove(&id) {
            Some(Purpose::Join) => {
                if result.is_ok() && self.life == Life::Alive {
                    self.tell_join(now);
                }
                self.outputs.push(Output::JoinFinished { id, result });
            }
            Some(Purpose::Reconnect) | None => debug!(?result, "finished an attempt to reconnect to a failed member"),
        }
    }

    /// Handles an encoded Serf message. New intents, events and queries are rebroadcast unmodified.
    fn user_message(&mut self, now: Duration, raw: Bytes) {
        let retell = match Message::decode(&raw) {
            Ok(Message::Join(intent)) => self.hear_join(now, &intent).then_some(Kind::Intent),
            Ok(Message::Leave(intent)) => self.hear_leave(now, &intent).then_some(Kind::Intent),
            Ok(Message::UserEvent(event)) => self.hear_event(event).then_some(Kind::Event),
            Ok(Message::Query(query)) => self.hear_query(now, query).then_some(Kind::Query),
            Ok(Message::QueryResponse(response)) => {
                self.hear_response(now, &response);
                None
            }
            Ok(Message::Relay(relay)) => {
                self.relay(now, relay);
                None
            }
            Ok(_) | Err(_) => {
                self.counters.messages_refused += 1;
                debug!("dropped a malformed or unexpected Serf message");
                None
            }
        };
        if let Some(kind) = retell {
            self.layer.broadcasts.push(kind, raw);
        }
    }

    /// Merges the Serf state that a peer sent during a full state sync.
    fn merge(&mut self, now: Duration, join: bool, state: &[u8]) {
        let Ok(Message::PushPull(state)) = Message::decode(state) else {
            self.counters.messages_refused += 1;
            debug!("ignoring a peer's Serf state because it cannot be decoded");
            return;
        };
        // Subtract one from each remote clock, because a clock holds the timestamp of the next message rather than the
        // last one sent.
        self.believe(|layer| &mut layer.clock, state.time.saturating_sub(1));
        self.believe(|layer| &mut layer.event_clock, state.event_time.saturating_sub(1));
        self.believe(|layer| &mut layer.query_clock, state.query_time.saturating_sub(1));
        self.merge_statuses(now, &state);

        let joins = self.joins.values().any(|purpose| *purpose == Purpose::Join);
        if join && joins && self.config.ignore_old_events && state.event_time <= self.layer.event_clock.time() {
            self.layer.events.ignore_before(state.event_time);
        }
        for at in state.events {
            for (name, payload) in at.events {
                self.hear_event(UserEvent { time: at.time, name, payload, coalesce: false });
            }
        }
    }

    /// Merges a peer's member statuses by replaying them as leave and join announcements.
    ///
    /// Leaves are replayed first. Their timestamps are incremented by one, so that each leave overrides the member's
    /// earlier join.
    fn merge_statuses(&mut self, now: Duration, state: &PushPull) {
        let left: BTreeSet<&Text> = state.left_members.iter().collect();
        for node in &left {
            let joined = state.status_times.get(*node).copied().unwrap_or_default();
            let intent = LeaveIntent { time: joined.saturating_add(1), node: Text::clone(node), prune: false };
            self.hear_leave(now, &intent);
        }
        let (me, is_alive) = (&self.config.gossip.name, self.life == Life::Alive);
        let last_word = self.layer.members.time(me);
        if is_alive && state.status_times.get(me).is_some_and(|time| *time > last_word) {
            // The peer has a newer announcement about this node than we do, perhaps from before a restart. We can't
            // tell whether it was a join or a leave. Announce a new join, so that peers don't keep listing this node as
            // leaving.
            self.object(now);
        }
        for (node, time) in &state.status_times {
            if !left.contains(node) {
                let intent = JoinIntent { time: *time, node: node.clone() };
                self.hear_join(now, &intent);
            }
        }
    }

    /// Advances the selected Lamport clock past a received timestamp. Returns `false` if the timestamp is implausibly
    /// high and the message should be dropped.
    fn believe(&mut self, clock: impl FnOnce(&mut Layer) -> &mut Clock, time: LamportTime) -> bool {
        let believed = clock(&mut self.layer).witness(time);
        if !believed {
            self.counters.times_refused += 1;
            debug!(time, "rejected an implausibly high Lamport timestamp");
        }
        believed
    }
}

fn meta(tags: &Tags) -> Result<Bytes, SendError> {
    let meta = encode_tags(tags);
    SendError::check(meta.len(), TAGS_BYTES_MAX)?;
    Ok(meta)
}
