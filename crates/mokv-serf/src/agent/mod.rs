//! Runs the Serf state machine on sockets, timers and tasks.
//!
//! [`Agent`] is the handle to a running node. A single driver task owns the [`Serf`](crate::serf::Serf) state machine
//! and feeds it input. Each connection has its own task, which only does I/O. Datagrams have the highest priority
//! because pings time out after 500 ms.
//!
//! This module contains no protocol logic. To allow deterministic simulation, [`Agent::spawn`] takes the [`Transport`],
//! the random seed and the task spawner as arguments, and all timers use `tokio::time`.

mod connection;
mod driver;
mod handle;
mod join;
mod request;
mod strangers;
mod transport;
mod udp_tcp;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use driver::Stopped;
pub use handle::Agent;
pub use join::JoinError;
pub use request::RequestError;
pub use transport::{BoxFuture, BoxStream, Stream, Transport};
pub use udp_tcp::{UdpTcp, bind_tcp};

use crate::serf::Member;
use crate::wire::Text;

/// The members of a cluster, keyed by node name.
pub type Members = BTreeMap<Text, Member>;
