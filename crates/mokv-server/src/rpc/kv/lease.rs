//! Lease queries and the lease keep-alive stream.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use mokv_proto::api;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::Status;

use super::convert;
use super::operations::Operations;
use crate::node::Freshness;
use crate::rpc::call::bill::Bill;
use crate::rpc::call::status;
use crate::store::access::{Asker, Needs};
use crate::store::command::Rejection;
use crate::types::error::RequestError;
use crate::types::units::millis;

/// Maximum number of in-flight keep-alive requests per stream. At this limit, the server stops reading requests.
const KEEP_ALIVES_MAX: usize = 256;

/// Memory that a keep-alive takes while it is in flight.
pub(in crate::rpc) const KEEP_ALIVE_BYTES: usize = 2 << 10;

/// Memory that a key of typical length takes in a list of a lease's keys.
pub(in crate::rpc) const LISTED_KEY_BYTES: usize = 192;

/// Maximum total size of the keys listed in one `GetLease` response.
const KEYS_BYTES_MAX: usize = 1 << 20;

impl Operations {
    pub(in crate::rpc) async fn get_lease(
        &self,
        asker: &Asker,
        request: api::GetLeaseRequest,
        deadline: Instant,
    ) -> Result<api::GetLeaseResponse, Status> {
        let api::GetLeaseRequest { lease_id, keys, keys_after } = request;
        convert::check_lease_id(lease_id)?;
        self.let_in(asker, Needs::nothing)?;
        let time = self.node().lease_time(lease_id, deadline).await.map_err(|error| status::from_error(&error))?;
        let lease = time.ok_or_else(not_found)?;
        let mut answer = api::GetLeaseResponse {
            lease_id,
            ttl_ms: millis(lease.ttl),
            remaining_ms: millis(lease.remaining),
            ..api::GetLeaseResponse::default()
        };
        if keys {
            let (keys, more) = self.lease_keys(asker, lease_id, &keys_after, deadline).await?;
            for (text, bytes) in keys {
                match bytes.is_empty() {
                    true => answer.keys.push(text),
                    false => answer.keys_bytes.push(bytes),
                }
            }
            answer.more = more;
        }
        Ok(answer)
    }

    /// Returns about how much memory a page of the lease's keys takes.
    pub(super) fn lease_page_bytes(&self, lease_id: u64) -> usize {
        let keys = self.node().store().lease(lease_id).map_or(0, |lease| lease.keys);
        (keys * LISTED_KEY_BYTES).min(8 * KEYS_BYTES_MAX)
    }

    /// Returns one page of the lease's keys, starting after the key `after`. Also returns whether there are more keys.
    async fn lease_keys(
        &self,
        asker: &Asker,
        lease_id: u64,
        after: &str,
        deadline: Instant,
    ) -> Result<(Vec<(String, Bytes)>, bool), Status> {
        self.node()
            .read_barrier(Freshness::LINEARIZABLE, deadline)
            .await
            .map_err(|error| status::from_error(&error))?;
        self.let_in(asker, || Needs::lease(lease_id))?;
        let (mut keys, mut bytes) = (Vec::new(), 0);
        let mut from = if after.is_empty() { Bytes::new() } else { [after.as_bytes(), &[0]].concat().into() };
        loop {
            let chunk = self.node().lease_keys(asker, lease_id, from).map_err(|error| status::from_error(&error))?;
            let Some(last) = chunk.last() else { return Ok((keys, false)) };
            from = [&last[..], &[0]].concat().into();
            for key in chunk {
                bytes += key.len();
                if bytes > KEYS_BYTES_MAX {
                    return Ok((keys, true));
                }
                keys.push(convert::text(key));
            }
            yield_now().await;
        }
    }

    pub(in crate::rpc) async fn list_leases(&self, deadline: Instant) -> Result<api::ListLeasesResponse, Status> {
        self.node()
            .read_barrier(Freshness::LINEARIZABLE, deadline)
            .await
            .map_err(|error| status::from_error(&error))?;
        let lease_ids = self.node().store().leases().into_iter().map(|lease| lease.id).collect();
        Ok(api::ListLeasesResponse { lease_ids })
    }

    async fn keep_alive(&self, asker: &Asker, lease_id: u64) -> Result<api::KeepLeaseAliveResponse, Status> {
        convert::check_lease_id(lease_id)?;
        let deadline = Instant::now() + self.limits().request_timeout;
        let kept =
            self.node().keep_alive(asker, lease_id, deadline).await.map_err(|error| status::from_error(&error))?;
        Ok(api::KeepLeaseAliveResponse { lease_id, ttl_ms: kept.map_or(0, millis) })
    }
}

fn not_found() -> Status {
    status::from_error(&RequestError::Rejected(Rejection::LeaseNotFound))
}

/// Handles a stream of keep-alive requests and returns the responses in order. The stream ends on the first error, when
/// the requests end, or when the server shuts down.
pub(in crate::rpc) fn keep_alives(
    operations: Operations,
    asker: Asker,
    bill: Bill,
    requests: impl Stream<Item = Result<api::KeepLeaseAliveRequest, Status>> + Send + 'static,
    stopping: watch::Receiver<bool>,
) -> BoxStream<'static, Result<api::KeepLeaseAliveResponse, Status>> {
    let answers = requests.map(move |request| {
        let (operations, asker, kept) = (operations.clone(), asker.clone(), bill.keep_briefly(KEEP_ALIVE_BYTES));
        async move {
            let _kept = kept?;
            let request = request.map_err(|status| status::of_library(&status).unwrap_or(status))?;
            operations.keep_alive(&asker, request.lease_id).await
        }
    });
    let mut stop = stopping.clone();
    let stopped = async move { drop(stop.wait_for(|stopping| *stopping).await) };
    let end = stream::once(async move { stopping.borrow().then(|| Err(status::stopping())) });
    answers.buffered(KEEP_ALIVES_MAX).take_until(stopped).chain(end.filter_map(std::future::ready)).boxed()
}
