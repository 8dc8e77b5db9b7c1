//! Requests that an `Agent` handle sends to its background task.

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use crate::serf::{Counters, KeyCommand, KeyReport, Query, QueryAnswer, QueryOptions, SendError};
use crate::wire::Text;
use crate::wire::keyring::Keyring;
use crate::wire::memberlist::NodeState;
use crate::wire::serf::Tags;

/// Error returned when a request to the local agent fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The message could not be sent.
    #[error(transparent)]
    Send(#[from] SendError),
    /// The agent has stopped. A request made just before the stop may still have taken effect.
    #[error("the agent has stopped")]
    Stopped,
}

/// Channel that returns the result of a request to the caller. The caller may drop the receiver at any time.
pub(super) type Reply<T> = oneshot::Sender<T>;

pub(super) enum Request {
    Join {
        to: SocketAddr,
        reply: Reply<Result<Vec<NodeState>, String>>,
    },
    Leave {
        reply: Reply<()>,
    },
    ForceLeave {
        node: Text,
        prune: bool,
        reply: Reply<()>,
    },
    SetTags {
        tags: Tags,
        reply: Reply<Result<(), SendError>>,
    },
    UserEvent {
        name: Text,
        payload: Bytes,
        coalesce: bool,
        reply: Reply<Result<(), SendError>>,
    },
    Query {
        name: Text,
        payload: Bytes,
        options: QueryOptions,
        reply: Reply<Result<mpsc::Receiver<QueryAnswer>, SendError>>,
    },
    Respond {
        query: Query,
        payload: Bytes,
        reply: Reply<Result<(), SendError>>,
    },
    Keys {
        command: KeyCommand,
        reply: Reply<Result<KeyReport, SendError>>,
    },
    SetKeyring {
        keyring: Keyring,
        reply: Reply<()>,
    },
    Counters {
        reply: Reply<Counters>,
    },
}
