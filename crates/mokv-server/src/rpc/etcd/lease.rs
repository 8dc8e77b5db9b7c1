//! Implements etcd's lease service, `etcdserverpb.Lease`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream;
use mokv_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{Etcd, error, unexpected};
use crate::node::Freshness;
use crate::rpc::call::bill::Bill;
use crate::rpc::call::caller::{address_of, asker_of};
use crate::rpc::call::incoming::Requests;
use crate::rpc::call::outgoing::Responses;
use crate::rpc::kv::lease::KEEP_ALIVE_BYTES;
use crate::store::access::{Asker, Needs};
use crate::store::command::{self, OutcomeResult, Rejection};
use crate::types::error::RequestError;

/// Minimum lease TTL in seconds. Shorter TTLs are raised to this value, so that a lease can survive a leader election.
pub(super) const TTL_MIN: i64 = 2;

/// Maximum lease TTL in seconds. Longer TTLs are rejected, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;

/// Number of leases whose permissions are checked before other tasks run.
const LEASES_AT_ONCE: usize = 1000;

/// Maximum number of in-flight keep-alive requests per stream.
const KEEP_ALIVES_MAX: usize = 256;

impl Etcd {
    pub(super) async fn grant(&self, asker: &Asker, id: i64, ttl: i64, deadline: Instant) -> Result<i64, Status> {
        let ttl = Duration::from_secs(ttl.unsigned_abs());
        match self.write(asker, command::grant_lease(id.cast_unsigned(), ttl), deadline).await? {
            OutcomeResult::GrantLease(granted) => Ok(granted.lease_id.cast_signed()),
            _ => Err(unexpected()),
        }
    }

    /// Passes the keys of a lease to `take`, in slices. Stops if the lease ends.
    async fn each_lease_key(&self, asker: &Asker, id: i64, mut take: impl FnMut(Bytes)) -> Result<(), Status> {
        let mut from = Bytes::new();
        loop {
            let keys = match self.node.lease_keys(asker, id.cast_unsigned(), from) {
                Err(RequestError::Rejected(Rejection::LeaseNotFound)) => Vec::new(),
                keys => keys.map_err(|error| error::status(&error))?,
            };
            let Some(last) = keys.last() else { return Ok(()) };
            from = [&last[..], &[0]].concat().into();
            keys.into_iter().for_each(&mut take);
            yield_now().await;
        }
    }

    async fn keep_alive(&self, asker: &Asker, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let deadline = Instant::now() + self.node.limits().request_timeout;
        let kept = self.node.keep_alive(asker, id.cast_unsigned(), deadline).await;
        // A lease that no longer exists is reported with a TTL of 0 instead of an error.
        let ttl = kept.map_err(|error| match error {
            RequestError::ReadTimeout { .. } => error::error(Code::Unavailable, "no leader"),
            error => error::status(&error),
        });
        let ttl = ttl?.map_or(0, seconds);
        Ok(LeaseKeepAliveResponse { header: self.present_header(), id, ttl })
    }
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

/// The handlers of the methods. See `routes.rs`.
impl Etcd {
    pub(in crate::rpc) async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        let LeaseGrantRequest { id, ttl } = request.into_inner();
        if ttl > TTL_MAX {
            return Err(error::error(Code::OutOfRange, "too large lease TTL"));
        }
        let ttl = ttl.max(TTL_MIN);
        let id = self.grant(&asker, id, ttl, deadline).await?;
        Ok(Response::new(LeaseGrantResponse { header: self.present_header(), id, ttl, error: String::new() }))
    }

    pub(in crate::rpc) async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        let revoke = command::revoke_lease(request.get_ref().id.cast_unsigned());
        match self.write(&asker, self.node.with_address(revoke, address_of(request.extensions())), deadline).await? {
            OutcomeResult::RevokeLease(revoked) => {
                Ok(Response::new(LeaseRevokeResponse { header: Some(self.header(revoked.revision)) }))
            }
            _ => Err(unexpected()),
        }
    }

    pub(in crate::rpc) async fn lease_keep_alive(
        &self,
        request: Request<Requests<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Responses<LeaseKeepAliveResponse>>, Status> {
        let (asker, bill) = (asker_of(request.extensions()), Bill::of(request.extensions()));
        let (etcd, mut stop) = (self.clone(), self.stopping.clone());
        let answers = request.into_inner().map(move |request| {
            let (etcd, asker, kept) = (etcd.clone(), asker.clone(), bill.keep_briefly(KEEP_ALIVE_BYTES));
            async move {
                let (_kept, request) =
                    kept.and_then(|kept| Ok((kept, request?))).map_err(|refusal| error::translated(&refusal))?;
                etcd.keep_alive(&asker, request.id).await
            }
        });
        let stopping = self.stopping.clone();
        let end = stream::once(async move { stopping.borrow().then(|| Err(error::stopping())) });
        let stopped = async move { drop(stop.wait_for(|stopping| *stopping).await) };
        let answers = answers.buffered(KEEP_ALIVES_MAX).take_until(stopped);
        Ok(Response::new(answers.chain(end.filter_map(std::future::ready)).boxed()))
    }

    pub(in crate::rpc) async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        let bill = Bill::of(request.extensions());
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let time = self.node.lease_time(id.cast_unsigned(), deadline).await.map_err(|error| error::status(&error))?;
        let mut answer = LeaseTimeToLiveResponse { header: self.present_header(), id, ttl: -1, ..Default::default() };
        let Some(time) = time else { return Ok(Response::new(answer)) };
        (answer.ttl, answer.granted_ttl) = (seconds(time.remaining), seconds(time.ttl));
        if keys {
            self.barrier(Freshness::LINEARIZABLE, deadline).await?;
            let mut bytes = 0;
            self.each_lease_key(&asker, id, |key| bytes += key.len() + 2 * size_of::<Bytes>()).await?;
            super::range::reserve(&bill, bytes, deadline).await?;
            self.each_lease_key(&asker, id, |key| answer.keys.push(key)).await?;
        }
        Ok(Response::new(answer))
    }

    pub(in crate::rpc) async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let (deadline, asker) = self.begin(&request).await?;
        self.barrier(Freshness::LINEARIZABLE, deadline).await?;
        let leases = self.node.store().leases();
        self.let_in(&asker, Needs::nothing)?;
        for leases in leases.chunks(LEASES_AT_ONCE) {
            self.let_in(&asker, || Needs {
                read_leases: leases.iter().map(|lease| lease.id).collect(),
                ..Needs::default()
            })?;
            yield_now().await;
        }
        let leases = leases.into_iter().map(|lease| LeaseStatus { id: lease.id.cast_signed() });
        Ok(Response::new(LeaseLeasesResponse { header: self.present_header(), leases: leases.collect() }))
    }
}
