//! Message types of the Serf protocol. Serf messages are carried as the payload of memberlist user messages.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;

use super::Text;

mod codec;
mod tags;

pub use tags::{decode_tags, encode_tags};

/// A logical timestamp from a Lamport clock.
pub type LamportTime = u64;

/// Key-value metadata that a node advertises to the cluster.
pub type Tags = BTreeMap<Text, Text>;

/// An announcement that a node is leaving, sent by the node itself or by a peer that forces it to leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaveIntent {
    /// Lamport time of the leave announcement.
    pub time: LamportTime,
    /// Name of the leaving node.
    pub node: Text,
    /// Whether to remove the node from the member list instead of keeping it with the status `Left`.
    pub prune: bool,
}

/// An announcement that a node has joined the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinIntent {
    /// Lamport time of the join announcement.
    pub time: LamportTime,
    /// Name of the joining node.
    pub node: Text,
}

/// A group of user events with the same Lamport time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventsAt {
    /// Lamport time shared by all events in the group.
    pub time: LamportTime,
    /// The name and payload of each event.
    pub events: Vec<(Text, Bytes)>,
}

/// The Serf state that two nodes exchange during a full state sync.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushPull {
    /// The sender's Lamport clock for join and leave announcements.
    pub time: LamportTime,
    /// Lamport time of each node's latest join or leave, keyed by node name.
    pub status_times: BTreeMap<Text, LamportTime>,
    /// Names of the nodes that have left the cluster.
    pub left_members: Vec<Text>,
    /// The sender's Lamport clock for user events.
    pub event_time: LamportTime,
    /// Recent user events, grouped by Lamport time. Times without events are omitted.
    pub events: Vec<EventsAt>,
    /// The sender's Lamport clock for queries.
    pub query_time: LamportTime,
}

/// An application-defined event that is broadcast to all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserEvent {
    /// Lamport time at which the event was sent.
    pub time: LamportTime,
    /// Application-defined name of the event.
    pub name: Text,
    /// Application-defined data attached to the event.
    pub payload: Bytes,
    /// Whether receivers may skip this event in favor of a newer one with the same name.
    pub coalesce: bool,
}

/// A filter that selects the nodes that should respond to a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Filter {
    /// Matches nodes whose name is in the list.
    Nodes(Vec<Text>),
    /// Matches nodes whose value for a tag matches a regular expression.
    Tag {
        /// Name of the tag to check.
        tag: Text,
        /// Regular expression that may match anywhere in the tag's value.
        expr: Text,
    },
    /// The raw bytes of an unrecognized filter. The filter matches no node, but the query is still rebroadcast.
    Unknown(Bytes),
}

/// A request that is broadcast to the cluster and collects responses from matching nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// Lamport time at which the query was sent.
    pub time: LamportTime,
    /// Random ID that distinguishes queries with the same Lamport time.
    pub id: u32,
    /// IP address to send responses to.
    pub addr: IpAddr,
    /// Port to send responses to.
    pub port: u16,
    /// Name of the node that sent the query.
    pub source_node: Text,
    /// Filters that select the target nodes. A node must match every filter.
    pub filters: Vec<Filter>,
    /// Bitwise combination of [`Query::ACK`] and [`Query::NO_BROADCAST`].
    pub flags: u32,
    /// Number of other nodes that relay a copy of each response, to protect against packet loss.
    pub relay_factor: u8,
    /// Time for which the sender accepts responses, in nanoseconds.
    pub timeout: i64,
    /// Name of the query. Names that start with `_serf_` are reserved for built-in queries.
    pub name: Text,
    /// Application-defined data attached to the query.
    pub payload: Bytes,
}

impl Query {
    /// Flag that requests an acknowledgement from each target node.
    pub const ACK: u32 = 1;
    /// Flag that prevents receivers from rebroadcasting the query.
    pub const NO_BROADCAST: u32 = 2;
}

/// A response to a query, or an acknowledgement that the query was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryResponse {
    /// Lamport time of the original query.
    pub time: LamportTime,
    /// ID of the original query.
    pub id: u32,
    /// Name of the responding node.
    pub from: Text,
    /// Bit flags. [`QueryResponse::ACK`] is the only defined flag.
    pub flags: u32,
    /// The response data. Empty for an acknowledgement.
    pub payload: Bytes,
}

impl QueryResponse {
    /// Flag that marks the message as an acknowledgement of receipt rather than a response.
    pub const ACK: u32 = 1;
}

/// The description of a member in the response to a name conflict query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's node name.
    pub name: Text,
    /// The member's advertised IP address.
    pub addr: IpAddr,
    /// The member's gossip port.
    pub port: u16,
    /// Key-value tags that the member advertises.
    pub tags: Tags,
    /// The member's status code: 1 = alive, 2 = leaving, 3 = left, 4 = failed.
    pub status: u8,
    /// The minimum, maximum and current memberlist protocol version, in that order.
    pub protocol: [u8; 3],
    /// The minimum, maximum and current Serf protocol version, in that order.
    pub delegate: [u8; 3],
}

/// A node's response to a keyring command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyResponse {
    /// Whether the keyring command succeeded.
    pub result: bool,
    /// The error message if the command failed, or a notice if the key list was truncated.
    pub message: Text,
    /// The installed keys, encoded as base64.
    pub keys: Vec<Text>,
    /// The base64-encoded primary key, which the node uses for encryption.
    pub primary_key: Text,
}

/// A request to forward a message to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relay {
    /// IP address of the final destination.
    pub addr: IpAddr,
    /// Port of the final destination.
    pub port: u16,
    /// Name of the destination node.
    pub node: Text,
    /// The encoded Serf message to forward.
    pub message: Bytes,
}

/// A decoded message of the Serf protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Announces that a node is leaving.
    Leave(LeaveIntent),
    /// Announces that a node has joined.
    Join(JoinIntent),
    /// Carries the sender's Serf state. Only sent during a full state sync.
    PushPull(PushPull),
    /// Broadcasts an application-defined event.
    UserEvent(UserEvent),
    /// Requests a response from all nodes that match the query's filters.
    Query(Query),
    /// Acknowledges or responds to a query.
    QueryResponse(QueryResponse),
    /// A vote in a node name conflict. Contains the sender's member list entry for the disputed name, if it has one.
    /// Only sent as the payload of a [`QueryResponse`].
    ConflictResponse(Option<Member>),
    /// The encryption key to install, use or remove. Only sent as the payload of a [`Query`].
    KeyRequest(Bytes),
    /// The result of a keyring command. Only sent as the payload of a [`QueryResponse`].
    KeyResponse(KeyResponse),
    /// Requests that the receiver forward a message to another node.
    Relay(Relay),
}
