//! [`ClusterChannel`] ensures that all of a client's requests go to the same cluster.
//!
//! After a disk wipe or a restore from backup, a different cluster may be running at the same addresses. The client's
//! revisions, sessions and leases are not valid there. Every request therefore carries the ID of the first cluster that
//! the client reached, and nodes reject requests for other clusters.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::error::DOMAIN;
use crate::transport::login::Login;

/// Name of the gRPC metadata header that carries the cluster ID.
const CLUSTER: &str = "mokv-cluster";

/// Path of the `Status` RPC, which is exempt from the cluster ID check.
const STATUS: &str = "/mokv.cluster.v1.Cluster/Status";

/// ID of the first cluster that the client reached. All later requests must go to this cluster.
#[derive(Debug, Default)]
pub(crate) struct HomeCluster(OnceLock<HeaderValue>);

impl HomeCluster {
    pub(crate) fn id(&self) -> Option<&str> {
        self.0.get()?.to_str().ok()
    }

    /// Adds the cluster's ID to the headers of a request. Does nothing if the ID is not known yet.
    fn name_in(&self, headers: &mut HeaderMap) {
        if let Some(id) = self.0.get() {
            headers.insert(CLUSTER, id.clone());
        }
    }

    /// Returns an error if a node's cluster ID differs from the client's. The first call sets the client's cluster ID.
    pub(crate) fn check(&self, theirs: &HeaderValue) -> Result<(), Status> {
        let ours = self.0.get_or_init(|| theirs.clone());
        match ours == theirs {
            true => Ok(()),
            false => Err(refusal(Code::FailedPrecondition, "OTHER_CLUSTER", other_cluster(ours, theirs))),
        }
    }
}

fn other_cluster(ours: &HeaderValue, theirs: &HeaderValue) -> String {
    let text = |name: &HeaderValue| String::from_utf8_lossy(name.as_bytes()).into_owned();
    format!("the node is in cluster {}, but this client first connected to cluster {}", text(theirs), text(ours))
}

/// Builds an error status in the format that servers use to reject a request without executing it.
fn refusal(code: Code, reason: &str, message: String) -> Status {
    Status::with_error_details(code, message, ErrorDetails::with_error_info(reason, DOMAIN, []))
}

/// A gRPC channel that verifies that the node belongs to the client's cluster.
#[derive(Debug, Clone)]
pub(crate) struct ClusterChannel {
    channel: Channel,
    home: Arc<HomeCluster>,
    /// Provides auth tokens if the client authenticates with a password.
    login: Option<Arc<Login>>,
}

/// A type-erased error. A boxed [`Status`] reaches the caller unchanged.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl ClusterChannel {
    pub(crate) fn new(channel: Channel, home: Arc<HomeCluster>, login: Option<Arc<Login>>) -> Self {
        Self { channel, home, login }
    }

    /// Sends a request, attaching an auth token if the client authenticates with a password.
    async fn send(&mut self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let Some(login) = self.login.clone() else { return Ok(self.channel.call(request).await?) };
        let token = login.token(&self.channel, |headers| self.home.name_in(headers)).await?;
        request.headers_mut().insert(AUTHORIZATION, token.clone());
        let response = self.channel.call(request).await?;
        if let Some(status) = Status::from_header_map(response.headers()) {
            self.check_token(&login, &token, &status)?;
        }
        Ok(response)
    }

    fn check(&self, headers: &HeaderMap) -> Result<(), Status> {
        match headers.get(CLUSTER) {
            Some(theirs) => self.home.check(theirs),
            None => Ok(()),
        }
    }

    /// Discards `token` if the node has rejected it with `status`. Returns a retryable error if the call might succeed
    /// after a new login or on another node.
    fn check_token(&self, login: &Login, token: &HeaderValue, status: &Status) -> Result<(), Status> {
        if status.code() != Code::Unauthenticated {
            return Ok(());
        }
        // Check the cluster ID before discarding the token, because a node of another cluster also rejects a valid
        // token.
        if self.home.id().is_some() {
            self.check(status.metadata().as_ref())?;
        }
        match login.refused(token) {
            true => {
                Err(refusal(Code::Unavailable, "UNAVAILABLE", "the auth token has expired; logging in again".into()))
            }
            false => Ok(()),
        }
    }
}

impl Service<Request<Body>> for ClusterChannel {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.channel.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // `poll_ready` was called on this channel, and a clone doesn't inherit its readiness. Use the original for this
        // request, and keep the clone for the next one.
        let next = self.clone();
        let mut this = std::mem::replace(self, next);
        Box::pin(async move {
            if request.uri().path() == STATUS {
                return this.send(request).await;
            }
            this.home.name_in(request.headers_mut());
            let response = this.send(request).await?;
            this.check(response.headers())?;
            Ok(response)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Failure;

    #[test]
    fn client_binds_to_the_first_cluster() {
        let home = HomeCluster::default();
        let (first, other) = (HeaderValue::from_static("a"), HeaderValue::from_static("b"));
        assert!(home.check(&first).is_ok() && home.check(&first).is_ok());
        let refused = home.check(&other).expect_err("a different cluster ID should be rejected");
        assert!(matches!(Failure::from_status(&refused), Failure::OtherCluster(_)), "{refused:?}");
        assert!(home.check(&first).is_ok(), "the first cluster ID should still be accepted");
    }
}
