//! [`ClusterChannel`] ensures that all of a client's requests go to the same cluster.
//!
//! After a disk wipe or a restore from backup, a different cluster may be running at the same addresses. The client's
//! revisions, sessions and leases are not valid there. Every request therefore carries the ID of the first cluster that
//! the client reached, and nodes reject requests for other clusters.
//!
//! Nodes from early releases ignore the cluster ID in a request. For those nodes, the client fetches and compares the
//! ID itself before it starts a call or opens a stream.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use mokv_proto::cluster::StatusRequest;
use mokv_proto::cluster::cluster_client::ClusterClient;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::error::{DOMAIN, Failure, describe};
use crate::transport::login::Login;

/// Name of the gRPC metadata header that carries the cluster ID.
const CLUSTER: &str = "mokv-cluster";

/// Path of the `Status` RPC, which is exempt from the cluster ID check.
const STATUS: &str = "/mokv.cluster.v1.Cluster/Status";
/// Path of the `GetServers` RPC. A node that hasn't joined a cluster responds with an empty list.
const GET_SERVERS: &str = "/api.KV/GetServers";
/// Path prefix of the key-value RPCs, which require the node to be in a cluster.
const KEY_VALUES: &str = "/api.KV/";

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
    /// Whether the node supports the cluster ID header and rejects requests for other clusters itself.
    names_cluster: Arc<AtomicBool>,
    /// Provides auth tokens if the client authenticates with a password.
    login: Option<Arc<Login>>,
}

/// A type-erased error. A boxed [`Status`] reaches the caller unchanged.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

impl ClusterChannel {
    pub(crate) fn new(channel: Channel, home: Arc<HomeCluster>, login: Option<Arc<Login>>) -> Self {
        Self { channel, home, names_cluster: Arc::default(), login }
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

    /// Fetches the node's cluster ID and checks that it matches the client's.
    async fn look(&self, path: &str) -> Result<(), Status> {
        let mut request = tonic::Request::new(StatusRequest {});
        let mut sent = None;
        if let Some(login) = &self.login {
            let token = login.token(&self.channel, |headers| self.home.name_in(headers)).await?;
            request.metadata_mut().as_mut().insert(AUTHORIZATION, token.clone());
            sent = Some((login, token));
        }
        let status = match ClusterClient::new(self.channel.clone()).status(request).await {
            Ok(status) => status,
            // A server without the `Status` RPC has no cluster ID, so skip the check from now on.
            Err(status) if status.code() == Code::Unimplemented => {
                self.names_cluster.store(true, Ordering::Relaxed);
                return Ok(());
            }
            Err(status) => {
                if let Some((login, token)) = sent {
                    self.check_token(login, &token, &status)?;
                }
                return Err(without_effect(status));
            }
        };
        let names_cluster = status.metadata().contains_key(CLUSTER);
        let cluster_id = status.into_inner().cluster_id;
        if cluster_id.is_empty() {
            return match path.starts_with(KEY_VALUES) && path != GET_SERVERS {
                true => Err(refusal(Code::Unavailable, "UNAVAILABLE", "the node has not joined a cluster yet".into())),
                false => Ok(()),
            };
        }
        let theirs = HeaderValue::try_from(cluster_id)
            .map_err(|_| Status::internal("the node's cluster ID is not a valid header value"))?;
        self.home.check(&theirs)?;
        self.names_cluster.store(names_cluster, Ordering::Relaxed);
        Ok(())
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

fn is_other_cluster(status: &Status) -> bool {
    matches!(Failure::from_status(status), Failure::OtherCluster(_))
}

/// Converts a failed cluster ID lookup into an error for the caller. The error indicates that the caller's request was
/// never sent.
fn without_effect(status: Status) -> Status {
    match Failure::from_status(&status) {
        // Pass through connection errors and permanent errors, such as failed authentication. Both already imply that
        // the request had no effect.
        Failure::Unreachable(_) | Failure::Final(_) => status,
        _ => refusal(
            Code::Unavailable,
            "UNAVAILABLE",
            format!("failed to fetch the node's cluster ID: {}", describe(&status)),
        ),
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
            let path = request.uri().path();
            if path == STATUS {
                return this.send(request).await;
            }
            let names_cluster = this.names_cluster.load(Ordering::Relaxed);
            if this.home.0.get().is_none() {
                // The client isn't bound to a cluster yet, so any cluster is acceptable. Fetch the cluster ID
                // concurrently with the request.
                let (looker, path) = (this.clone(), path.to_owned());
                let (looked, response) = tokio::join!(looker.look(&path), this.send(request));
                if let Err(status) = looked
                    && is_other_cluster(&status)
                {
                    return Err(status.into());
                }
                let response = response?;
                this.check(response.headers())?;
                return Ok(response);
            }
            if !names_cluster {
                this.look(path).await?;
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

    #[test]
    fn client_binds_to_the_first_cluster() {
        let home = HomeCluster::default();
        let (first, other) = (HeaderValue::from_static("a"), HeaderValue::from_static("b"));
        assert!(home.check(&first).is_ok() && home.check(&first).is_ok());
        let refused = home.check(&other).expect_err("a different cluster ID should be rejected");
        assert!(matches!(Failure::from_status(&refused), Failure::OtherCluster(_)), "{refused:?}");
        assert!(home.check(&first).is_ok(), "the first cluster ID should still be accepted");
    }

    #[test]
    fn failed_cluster_id_check_has_no_effect() {
        let failure = Failure::from_status(&without_effect(Status::deadline_exceeded("late")));
        assert!(matches!(failure, Failure::NotReady(_)), "{failure:?}");
    }
}
