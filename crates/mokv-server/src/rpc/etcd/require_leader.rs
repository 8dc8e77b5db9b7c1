//! Supports etcd's `hasleader` request metadata (`clientv3.WithRequireLeader` in Go).
//!
//! If a call sets this flag, a node without a leader rejects the call or ends its stream, so that the client fails over
//! to another node. Without the flag, a watch on a partitioned node silently stops receiving events.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::unconstrained;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::{Code, Status};

use super::error;
use crate::node::Node;

const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Fails a call once the node has been without a leader for longer than a normal election takes.
pub(in crate::rpc) struct RequiredLeader(BoxFuture<'static, ()>);

impl RequiredLeader {
    /// Starts watching for loss of the leader. Returns `None` if the request does not set `hasleader`.
    pub(in crate::rpc) fn of_call(headers: &HeaderMap, node: &Node) -> Option<Self> {
        headers.get(HAS_LEADER).filter(|value| *value == "true")?;
        let mut leaderless = node.leaderless();
        let lost = async move {
            if leaderless.wait_for(|is_leaderless| *is_leaderless).await.is_err() {
                // Wait forever: the node is shutting down and will close the stream itself.
                std::future::pending::<()>().await;
            }
        };
        Some(Self(lost.boxed()))
    }

    /// Returns an error if the node currently has no leader.
    pub(in crate::rpc) fn refusal(&mut self) -> Option<Status> {
        // Bypass tokio's budget for this task, because an exhausted budget would hide a missing leader.
        unconstrained(&mut self.0).now_or_never().map(|()| no_leader())
    }

    /// Polls for loss of the leader, and returns the error to end the call with.
    pub(in crate::rpc) fn poll_lost(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        ready!(Pin::new(&mut self.0).poll(cx));
        Poll::Ready(no_leader())
    }
}

fn no_leader() -> Status {
    error::error(Code::Unavailable, "no leader")
}
