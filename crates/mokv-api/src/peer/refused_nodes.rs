//! Logs rejected calls between nodes, which are usually caused by a certificate problem.
//!
//! Nodes retry several times per second, so each rejection is logged at most once per minute.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use mokv_base::environment::lock::Locked;
use mokv_raft::peer::refusal;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Code, Status};

use crate::port::open_connections::ConnectionInfo;

/// Minimum interval between two log messages about the same rejection.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of rejections tracked for rate limiting. Further rejections are not logged.
const REFUSALS_MAX: usize = 1_000;

/// Recently logged rejections, used to suppress duplicate log messages.
static LOGGED: Logged = Logged(Mutex::new(BTreeMap::new()));

/// Records when each rejection was last logged, keyed by peer address and reason.
struct Logged(Mutex<BTreeMap<(String, String), Instant>>);

impl Logged {
    /// Returns `true` if the rejection has not been logged recently, and marks it as logged.
    fn is_due(&self, peer: &str, reason: &str, now: Instant) -> bool {
        let mut logged = self.0.locked();
        logged.retain(|_, at| now.saturating_duration_since(*at) < REPEAT_INTERVAL);
        // Strip digits so that "expired 20 seconds ago" and "expired 21 seconds ago" count as the same reason.
        let refusal = (peer.to_owned(), reason.replace(|c: char| c.is_ascii_digit(), ""));
        let is_due = logged.len() < REFUSALS_MAX && !logged.contains_key(&refusal);
        if is_due {
            logged.insert(refusal, now);
        }
        is_due
    }
}

/// Logs a rejected request if it came from another node, and tells its connection. Returns the error status.
pub(crate) fn logged(request: &Request<Body>, refusal: Status) -> Status {
    let connection = request.extensions().get::<ConnectionInfo>();
    if let (Some(connection), Code::Unauthenticated) = (connection, refusal.code()) {
        connection.refuse_call();
    }
    if request.uri().path().starts_with("/mokv.internal.") {
        let address = connection.and_then(ConnectionInfo::address);
        let peer = address.map_or_else(|| "an unknown address".into(), |address| address.ip().to_string());
        let reason = refusal.message();
        if LOGGED.is_due(&peer, reason, Instant::now()) {
            tracing::warn!("rejected a request from the node at {peer}: {reason}");
        }
    }
    refusal
}

/// Logs a failed call to another node if the cause is a TLS, authentication or permission error.
pub(crate) fn log_failed_call(rpc_addr: &str, failure: &Status) {
    if let Some(reason) = refusal(failure).filter(|reason| LOGGED.is_due(rpc_addr, reason, Instant::now())) {
        tracing::warn!("can't connect to the node at {rpc_addr}: {reason}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_logged_once_a_minute_for_each_node_and_reason() {
        let (logged, start) = (Logged(Mutex::default()), Instant::now());
        let is_due = |peer, reason, seconds| logged.is_due(peer, reason, start + Duration::from_secs(seconds));
        assert!(is_due("a", "expired 1 s ago", 0) && !is_due("a", "expired 60 s ago", 59));
        assert!(is_due("b", "expired 2 s ago", 1) && is_due("a", "revoked", 1));
        assert!(is_due("a", "expired 61 s ago", 60) && !is_due("a", "expired 62 s ago", 61));
    }
}
