//! Lease queries and the lease keep-alive stream.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, stream};
use mokv_proto::api;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::convert;
use super::operations::Operations;
use crate::node::Freshness;
use crate::rpc::call::status;
use crate::store::KeyRange;
use crate::store::access::{Asker, Needs};
use crate::store::command::Rejection;
use crate::types::error::RequestError;
use crate::types::units::millis;

/// Maximum number of in-flight keep-alive requests per stream. At this limit, the server stops reading requests.
const KEEP_ALIVES_MAX: usize = 256;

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

    /// Returns one page of the lease's keys, starting after the key `after`. Also returns whether there are more keys.
    async fn lease_keys(
        &self,
        asker: &Asker,
        lease_id: u64,
        after: &str,
        deadline: Instant,
    ) -> Result<(Vec<(String, Bytes)>, bool), Status> {
        self.read_barrier(Freshness::LINEARIZABLE, deadline).await?;
        let all = self.node().store().lease_keys(lease_id).ok_or_else(not_found)?;
        self.let_in(asker, || Needs {
            lease_keys: all.iter().cloned().map(KeyRange::key).collect(),
            ..Needs::lease(lease_id)
        })?;
        let (mut keys, mut bytes) = (Vec::new(), 0);
        for key in all.into_iter().skip_while(|key| &key[..] <= after.as_bytes()) {
            bytes += key.len();
            if bytes > KEYS_BYTES_MAX {
                return Ok((keys, true));
            }
            keys.push(convert::text(key));
        }
        Ok((keys, false))
    }

    pub(in crate::rpc) async fn list_leases(&self, deadline: Instant) -> Result<api::ListLeasesResponse, Status> {
        self.read_barrier(Freshness::LINEARIZABLE, deadline).await?;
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
    requests: impl Stream<Item = Result<api::KeepLeaseAliveRequest, Status>> + Send + 'static,
    stopping: watch::Receiver<bool>,
) -> BoxStream<'static, Result<api::KeepLeaseAliveResponse, Status>> {
    let answers = requests.map(move |request| {
        let (operations, asker) = (operations.clone(), asker.clone());
        async move {
            let request = request.map_err(|status| status::of_library(&status).unwrap_or(status))?;
            operations.keep_alive(&asker, request.lease_id).await
        }
    });
    let mut stop = stopping.clone();
    let stopped = async move { drop(stop.wait_for(|stopping| *stopping).await) };
    let end = stream::once(async move { stopping.borrow().then(|| Err(status::stopping())) });
    answers.buffered(KEEP_ALIVES_MAX).take_until(stopped).chain(end.filter_map(std::future::ready)).boxed()
}
