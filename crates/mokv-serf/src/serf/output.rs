//! Actions and events produced by the [`Serf`](super::Serf) state machine.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::key_report::KeyReport;
use super::member::Member;
use crate::gossip::DialId;
use crate::wire::Text;
use crate::wire::keyring::Keyring;
use crate::wire::memberlist::{NodeState, StreamMessage};
use crate::wire::serf::{self as wire, LamportTime, Tags, UserEvent};

/// An I/O action for the caller to perform, or a notification for the application.
#[derive(Debug)]
pub enum Output {
    /// Send a datagram on a best-effort basis.
    Datagram {
        /// Destination address.
        to: SocketAddr,
        /// The fully encoded datagram, ready to send.
        bytes: Bytes,
    },
    /// Open a connection, send the message, and read the response if one is expected. Report the result to
    /// [`dial_finished`](super::Serf::dial_finished).
    Dial {
        /// Connection ID to pass to `Serf::dial_finished`.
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
    /// A cluster event to deliver to the application.
    Event(Event),
    /// A [`join`](super::Serf::join) has succeeded or failed.
    JoinFinished {
        /// The ID returned by `Serf::join`.
        id: DialId,
        /// The nodes in the peer's response, or the reason the join failed.
        result: Result<Vec<NodeState>, String>,
    },
    /// A query sent by this node received an ack or a response, or has finished.
    QueryAnswer {
        /// The ID returned by `Serf::query`.
        id: QueryId,
        /// The ack, response or completion notice for the query.
        answer: QueryAnswer,
    },
    /// A cluster-wide keyring command has finished.
    KeysFinished {
        /// The ID returned by `Serf::key_command`.
        id: QueryId,
        /// The aggregated responses of the nodes.
        report: KeyReport,
    },
    /// The local node has completed its graceful leave and can be shut down.
    Left,
    /// The local node must stop, because another node has the same name and the local node lost the resulting vote.
    NameTaken,
    /// Another node uses the local node's name. Emitted each time the conflict is seen, if
    /// [`yields_name`](super::Config::yields_name) is `false`.
    Namesake(Namesake),
    /// The keyring has changed. The application should persist it for the next start.
    KeyringChanged(Keyring),
}

/// Another node that uses the same name as the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namesake {
    /// The conflicting node's gossip address.
    pub addr: SocketAddr,
    /// The conflicting node's tags.
    pub tags: Tags,
}

/// A membership change, user event or query observed in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member joined or rejoined the cluster.
    Joined(Member),
    /// A member's tags or address changed, or its pending leave was cancelled.
    Updated(Member),
    /// A member announced that it is about to leave.
    Leaving(Member),
    /// A member left the cluster.
    Left(Member),
    /// A member stopped responding and was declared failed.
    Failed(Member),
    /// A member was removed from the member list, because it failed or left long ago or was explicitly pruned.
    Reaped(Member),
    /// A node broadcast a user event.
    User(UserEvent),
    /// A query for this node was received. Use [`respond`](super::Serf::respond) to reply.
    Query(Query),
}

/// An incoming query that the application can respond to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// The received query, including its name, payload and sender.
    pub query: wire::Query,
    /// Deadline for sending a response.
    pub deadline: Duration,
}

/// Identifies a query sent by the local node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueryId {
    pub(super) time: LamportTime,
    pub(super) id: u32,
}

/// A progress update for a query sent by the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryAnswer {
    /// The named node acknowledged receiving the query.
    Ack(Text),
    /// A node responded to the query.
    Response {
        /// Name of the responding node.
        from: Text,
        /// The response payload.
        payload: Bytes,
    },
    /// The query's deadline has passed, and no more responses will be delivered.
    Finished,
}
