//! The `grpc.health.v1.Health` service, which reports liveness and readiness.
//!
//! | service | `SERVING` while |
//! |---|---|
//! | `""`, `liveness` | the process is running, even without a quorum, which a restart would not fix |
//! | `readiness` | the node knows a leader and has caught up |
//!
//! When shutdown begins, all services report `NOT_SERVING` and all `Watch` streams end.

use std::pin::Pin;

use futures_util::{Stream, StreamExt, stream};
use mokv_node::Readiness;
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};

/// A server's health status. Clones are cheap and share the same state.
#[derive(Debug, Clone)]
pub struct Health {
    readiness: watch::Receiver<Readiness>,
    stopping: watch::Sender<bool>,
}

#[derive(Debug, Clone, Copy)]
enum Aspect {
    Liveness,
    Readiness,
}

impl Health {
    pub(crate) fn new(readiness: watch::Receiver<Readiness>) -> Self {
        Self { readiness, stopping: watch::Sender::new(false) }
    }

    /// Marks all services as `NOT_SERVING`. This is the first step of a shutdown, so that load balancers can redirect
    /// traffic while the server still handles requests.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Returns a receiver whose value becomes `true` when the server starts to shut down.
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    fn status(&self, aspect: Aspect) -> ServingStatus {
        let serving = match (*self.stopping.borrow(), aspect) {
            (true, _) => false,
            (false, Aspect::Liveness) => true,
            (false, Aspect::Readiness) => *self.readiness.borrow() == Readiness::Ready,
        };
        if serving { ServingStatus::Serving } else { ServingStatus::NotServing }
    }

    /// Returns a stream that yields the current health status and then every change to it.
    fn watch(&self, aspect: Option<Aspect>) -> impl Stream<Item = ServingStatus> + use<> {
        let watching = (self.clone(), self.stopping.subscribe(), None);
        stream::unfold(watching, move |(mut health, mut stopping, last)| async move {
            loop {
                let status = aspect.map_or(ServingStatus::ServiceUnknown, |aspect| health.status(aspect));
                if last != Some(status) {
                    return Some((status, (health, stopping, Some(status))));
                }
                if *stopping.borrow_and_update() {
                    return None;
                }
                tokio::select! {
                    biased;
                    stop = stopping.changed() => stop.ok()?,
                    ready = health.readiness.changed() => ready.ok()?,
                }
            }
        })
    }
}

fn aspect(service: &str) -> Option<Aspect> {
    match service {
        "" | "liveness" => Some(Aspect::Liveness),
        "readiness" => Some(Aspect::Readiness),
        _ => None,
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        match aspect(&request.get_ref().service) {
            Some(aspect) => Ok(Response::new(response(self.status(aspect)))),
            None => Err(Status::not_found("unknown service: expected liveness or readiness")),
        }
    }

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let statuses = Health::watch(self, aspect(&request.get_ref().service));
        Ok(Response::new(statuses.map(|status| Ok(response(status))).boxed()))
    }
}
