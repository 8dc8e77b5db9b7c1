//! Reports rejected calls between nodes, which are usually caused by a certificate problem.

use mokv_base::problems::{self, Problem};
use mokv_raft::peer::refusal;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Code, Status};

use crate::port::open_connections::ConnectionInfo;

/// Reports a rejected request if it came from another node, and tells its connection. Returns the error status.
pub(crate) fn logged(request: &Request<Body>, refusal: Status) -> Status {
    let connection = request.extensions().get::<ConnectionInfo>();
    if let (Some(connection), Code::Unauthenticated) = (connection, refusal.code()) {
        connection.refuse_call();
    }
    if request.uri().path().starts_with("/mokv.internal.") {
        let address = connection.and_then(ConnectionInfo::address);
        let peer = address.map_or_else(|| "an unknown address".into(), |address| address.ip().to_string());
        problems::report(
            Problem::RefusedPeer,
            format_args!("rejected a request from the node at {peer}: {}", refusal.message()),
        );
    }
    refusal
}

/// Reports a failed call to another node if the cause is a TLS, authentication or permission error.
pub(crate) fn log_failed_call(rpc_addr: &str, failure: &Status) {
    if let Some(reason) = refusal(failure) {
        problems::report(Problem::RefusedPeer, format_args!("can't connect to the node at {rpc_addr}: {reason}"));
    }
}
