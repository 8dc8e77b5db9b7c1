//! Lease queries and the lease keep-alive stream.

use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesOrdered, Stream, StreamExt};
use mokv_base::types::error::RequestError;
use mokv_base::types::units::millis;
use mokv_node::account::{CallBudget, Part, Pressure, Reservation};
use mokv_node::leases::pace::Pace;
use mokv_node::{CallError, Gate};
use mokv_proto::api;
use mokv_store::access::Needs;
use mokv_store::command::Rejection;
use tokio::sync::watch;
use tonic::Status;

use super::convert;
use super::operations::Operations;
use crate::call::incoming::Requests;
use crate::call::outgoing::Responses;
use crate::call::status;

/// Maximum number of in-flight keep-alive requests per stream. At this limit, the server stops reading requests.
const KEEP_ALIVES_MAX: usize = 256;

/// Memory that a keep-alive takes while it is in flight.
const KEEP_ALIVE_BYTES: usize = 3 << 10;

/// Memory that a key of typical length takes in a list of a lease's keys.
const LISTED_KEY_BYTES: usize = 192;

/// Maximum total size of the keys listed in one `GetLease` response.
const KEYS_BYTES_MAX: usize = 1 << 20;

impl Operations {
    pub(super) async fn get_lease(&self, request: api::GetLeaseRequest) -> Result<api::GetLeaseResponse, Status> {
        let api::GetLeaseRequest { lease_id, keys, keys_after } = request;
        convert::check_lease_id(lease_id)?;
        let lease = self.gate.lease_time(lease_id).await?.ok_or(RequestError::Rejected(Rejection::LeaseNotFound))?;
        let mut answer = api::GetLeaseResponse {
            lease_id,
            ttl_ms: millis(lease.ttl),
            remaining_ms: millis(lease.remaining),
            ..api::GetLeaseResponse::default()
        };
        if keys {
            self.add_lease_keys(&mut answer, &keys_after).await?;
        }
        Ok(answer)
    }

    /// Adds one page of the lease's keys to `answer`, starting after the key `after`.
    async fn add_lease_keys(&self, answer: &mut api::GetLeaseResponse, after: &str) -> Result<(), Status> {
        let lease_id = answer.lease_id;
        let fresh = self.gate.latest().await?;
        self.gate.require(|| Needs::lease(lease_id))?;
        let keys = self.gate.lease(fresh, lease_id).map_or(0, |lease| lease.keys);
        self.gate.reserve_result((keys * LISTED_KEY_BYTES).min(8 * KEYS_BYTES_MAX)).await?;
        let from = if after.is_empty() { Bytes::new() } else { [after.as_bytes(), &[0]].concat().into() };
        let mut bytes = 0;
        let add = |key: Bytes| {
            bytes += key.len();
            answer.more = bytes > KEYS_BYTES_MAX;
            match convert::text(key) {
                _ if answer.more => {}
                (text, binary) if binary.is_empty() => answer.keys.push(text),
                (_, binary) => answer.keys_bytes.push(binary),
            }
            !answer.more
        };
        Ok(self.gate.each_lease_key(fresh, lease_id, from, add).await?)
    }
}

/// Answers one request of a `KeepLeaseAlive` stream.
pub(super) async fn keep_alive(
    gate: Gate,
    pace: Pace,
    request: api::KeepLeaseAliveRequest,
) -> Result<api::KeepLeaseAliveResponse, Status> {
    let lease_id = request.lease_id;
    convert::check_lease_id(lease_id)?;
    Ok(api::KeepLeaseAliveResponse { lease_id, ttl_ms: gate.keep_alive_at(&pace, lease_id).await?.map_or(0, millis) })
}

/// Handles a stream of keep-alive requests and returns the responses in order. The stream ends on the first error, when
/// the requests end, or when the server shuts down.
pub(crate) fn keep_alives<Q, A, F>(
    gate: Gate,
    requests: Requests<Q>,
    keep_alive: impl Fn(Gate, Pace, Q) -> F + Send + Sync + 'static,
    stopping: watch::Receiver<bool>,
) -> Responses<A>
where
    Q: Send + 'static,
    A: Send + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    let (pace, keep_alive) = (Pace::default(), Arc::new(keep_alive));
    let answers = in_order(gate.budget().clone(), requests, move |request, kept| {
        let (gate, pace, keep_alive) = (gate.renewed(), pace.clone(), keep_alive.clone());
        // Create the `keep_alive` future inside the async block. A future that is created outside and moved in would
        // take twice the memory.
        Box::pin(async move {
            let _kept = kept;
            let request = request.map_err(|status| status::of_library(&status).unwrap_or(status))?;
            keep_alive(gate, pace, request).await
        })
    });
    let mut stop = stopping.clone();
    let stopped = async move { drop(stop.wait_for(|stopping| *stopping).await) };
    let end = stream::once(async move { stopping.borrow().then(|| Err(Status::from(CallError::Stopping))) });
    answers.take_until(stopped).chain(end.filter_map(std::future::ready)).boxed()
}

/// Runs keep-alives concurrently, and returns their answers in request order. If memory is short, a keep-alive waits
/// for the earlier ones to finish. It is refused only if memory is still short after all of them have finished.
fn in_order<Q, A>(
    budget: CallBudget,
    requests: Requests<Q>,
    start: impl Fn(Result<Q, Status>, Reservation) -> BoxFuture<'static, Result<A, Status>>,
) -> impl Stream<Item = Result<A, Status>> {
    let (mut requests, mut next, mut in_flight) = (requests.fuse(), None, FuturesOrdered::new());
    stream::poll_fn(move |cx| {
        let may_start = |count| {
            count == 0 || (count < KEEP_ALIVES_MAX && budget.connection().pressure(Part::Calls) != Pressure::Own)
        };
        while may_start(in_flight.len()) {
            if next.is_none()
                && let Poll::Ready(request) = requests.poll_next_unpin(cx)
            {
                next = request;
            }
            let Some(request) = next.take() else { break };
            match budget.keep_briefly(KEEP_ALIVE_BYTES) {
                Ok(kept) => in_flight.push_back(start(request, kept)),
                Err(refusal) if in_flight.is_empty() => return Poll::Ready(Some(Err(refusal.into()))),
                Err(_) => {
                    next = Some(request);
                    break;
                }
            }
        }
        match ready!(in_flight.poll_next_unpin(cx)) {
            None if !requests.is_done() => Poll::Pending,
            answer => Poll::Ready(answer),
        }
    })
}
