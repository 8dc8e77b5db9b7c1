//! Message types of the memberlist protocol, which handles membership and failure detection.

use std::net::IpAddr;

use bytes::Bytes;

use super::Text;

pub(super) mod codec;

/// Maximum size of a node's metadata, in bytes. Matches `MetaMaxSize` in HashiCorp's `memberlist.go`.
pub const META_BYTES_MAX: usize = 512;

/// The protocol versions that a node supports. The `protocol` fields refer to memberlist, and the `delegate` fields
/// refer to Serf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// Lowest supported memberlist protocol version.
    pub protocol_min: u8,
    /// Highest supported memberlist protocol version.
    pub protocol_max: u8,
    /// The memberlist protocol version in use.
    pub protocol: u8,
    /// Lowest supported Serf protocol version.
    pub delegate_min: u8,
    /// Highest supported Serf protocol version.
    pub delegate_max: u8,
    /// The Serf protocol version in use.
    pub delegate: u8,
}

/// The sender of a ping, with an optional reply address that overrides the datagram's source address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Source {
    /// IP address to reply to. If `None`, the reply goes to the datagram's source address.
    pub addr: Option<IpAddr>,
    /// Port to reply to. If 0, the reply goes to the datagram's source address.
    pub port: u16,
    /// Name of the sending node.
    pub node: Text,
}

/// A request that checks whether a node is alive. The node responds with an `Ack`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ping {
    /// Sequence number chosen by the sender and echoed in the ack.
    pub seq_no: u32,
    /// Name of the target node. If empty, any node may respond.
    pub node: Text,
    /// Name and reply address of the sender.
    pub source: Source,
}

/// A request to ping a third node that the sender cannot reach directly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndirectPing {
    /// Sequence number chosen by the sender and echoed in the ack or nack.
    pub seq_no: u32,
    /// IP address of the node to ping.
    pub target: IpAddr,
    /// Port of the node to ping. If 0, the receiver uses its own gossip port number.
    pub port: u16,
    /// Name of the node to ping.
    pub node: Text,
    /// Whether the receiver should send a nack if the target does not respond.
    pub nack: bool,
    /// Name and reply address of the requesting node.
    pub source: Source,
}

/// The response to a successful direct or indirect ping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// Sequence number of the ping being acknowledged.
    pub seq_no: u32,
    /// Opaque payload. HashiCorp's Serf sends network coordinates here, which this crate ignores.
    pub payload: Bytes,
}

/// The response to an indirect ping whose target did not respond in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Nack {
    /// Sequence number of the indirect ping that timed out.
    pub seq_no: u32,
}

/// A report that a node did not respond to a probe and may have failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suspect {
    /// Incarnation number of the suspected node.
    pub incarnation: u32,
    /// Name of the suspected node.
    pub node: Text,
    /// Name of the node that reports the suspicion.
    pub from: Text,
}

/// An announcement that a node is alive, with its address and metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Alive {
    /// Version number of the node's state. The node increments it to publish a change or to refute a false failure
    /// report.
    pub incarnation: u32,
    /// Name of the announced node.
    pub node: Text,
    /// The node's advertised IP address.
    pub addr: IpAddr,
    /// The node's gossip port.
    pub port: u16,
    /// Opaque metadata, which Serf uses for the node's encoded tags.
    pub meta: Bytes,
    /// Protocol versions that the node supports, or `None` if the message omits them.
    pub versions: Option<Versions>,
}

/// A report that a node has failed. A node also sends this message about itself when it leaves gracefully.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dead {
    /// Version number of the node's state that this report refers to. Reports about older versions are ignored.
    pub incarnation: u32,
    /// Name of the node that failed or left.
    pub node: Text,
    /// Name of the reporting node.
    pub from: Text,
}

/// The state of a node according to the failure detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    /// The node is considered reachable.
    Alive,
    /// The node failed a probe, but still has time to prove that it is alive.
    Suspect,
    /// The node has been declared failed.
    Dead,
    /// The node left the cluster gracefully.
    Left,
}

/// The entry for one node in a full state sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeState {
    /// The node's unique name.
    pub name: Text,
    /// The node's advertised IP address.
    pub addr: IpAddr,
    /// The node's gossip port.
    pub port: u16,
    /// Opaque metadata, which Serf uses for the node's encoded tags.
    pub meta: Bytes,
    /// Latest version number of the node's state that the sender has seen.
    pub incarnation: u32,
    /// The node's liveness state, as seen by the sender.
    pub state: Liveness,
    /// Protocol versions that the node supports, or `None` if the message omits them.
    pub versions: Option<Versions>,
}

/// A node's complete view of the cluster. In a full state sync, two nodes send this message to each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PushPull {
    /// Whether the state sync is part of a join.
    pub join: bool,
    /// All nodes known to the sender.
    pub nodes: Vec<NodeState>,
    /// The state of the Serf layer, as an encoded [`serf::Message::PushPull`](super::serf::Message::PushPull).
    pub user_state: Bytes,
}

/// A decoded memberlist message that is sent over UDP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Checks whether the receiver is alive.
    Ping(Ping),
    /// Requests that the receiver ping a third node.
    IndirectPing(IndirectPing),
    /// Acknowledges a direct or indirect ping.
    Ack(Ack),
    /// Reports that an indirect ping timed out.
    Nack(Nack),
    /// Reports that a node may have failed.
    Suspect(Suspect),
    /// Announces that a node is alive.
    Alive(Alive),
    /// Reports that a node has failed or left.
    Dead(Dead),
    /// Carries an encoded Serf message.
    User(Bytes),
}

/// A decoded memberlist message that is sent over TCP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamMessage {
    /// The request or response of a full state sync.
    PushPull(PushPull),
    /// A fallback ping, sent over TCP after a UDP ping has timed out.
    Ping(Ping),
    /// The response to a TCP ping.
    Ack(Ack),
    /// An encoded Serf message. The receiver sends no response.
    User(Bytes),
    /// An error response that explains why the request could not be decoded.
    Error(Text),
}
