//! Supports etcd's `hasleader` request metadata (`clientv3.WithRequireLeader` in Go).
//!
//! If a call sets this flag, a node without a leader rejects the call or ends its stream, so that the client fails over
//! to another node. Without the flag, a watch on a partitioned node silently stops receiving events. It ends only
//! if the node knows that the cluster goes on without it.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use mokv_node::{Node, Staleness};
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::{Code, Status};

use super::error;

const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Fails a call once the node has been without a leader for longer than a normal election takes.
pub(crate) struct RequiredLeader {
    staleness: Option<Staleness>,
    lost: BoxFuture<'static, Staleness>,
}

impl RequiredLeader {
    /// Creates the check that fails a call when this node is out of date. A call with the `hasleader` flag fails if the
    /// node loses its leader or falls behind. A watch without the flag fails only if the node falls behind. Returns
    /// `None` for all other calls, which need no check.
    pub(crate) fn of_call(path: &str, headers: &HeaderMap, node: &Node) -> Option<Self> {
        let least = match headers.get(HAS_LEADER).is_some_and(|value| value == "true") {
            true => Staleness::NoLeader,
            false => (path == WATCH).then_some(Staleness::Behind)?,
        };
        Some(Self { staleness: node.staleness(least), lost: node.until_stale(least).boxed() })
    }

    /// Returns an error if the node had no leader, or was behind, when the call arrived.
    pub(crate) fn refusal(&self) -> Option<Status> {
        self.staleness.map(refusal)
    }

    /// Polls for loss of the leader, and returns the error to end the call with.
    pub(crate) fn poll_lost(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        Pin::new(&mut self.lost).poll(cx).map(refusal)
    }
}

/// Returns the error for a call on a node that has no leader or is behind. The message matters to etcd's Go client: it
/// passes "no leader" to the application, but resumes a watch after any other `Unavailable` error.
fn refusal(staleness: Staleness) -> Status {
    match staleness {
        Staleness::NotReady | Staleness::NoLeader => error::error(Code::Unavailable, "no leader"),
        Staleness::Behind => error::error(Code::Unavailable, "this member is missing recent writes"),
    }
}
