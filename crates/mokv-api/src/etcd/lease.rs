//! Implements etcd's lease service, `etcdserverpb.Lease`.

use std::time::Duration;

use bytes::Bytes;
use mokv_base::types::error::RequestError;
use mokv_node::leases::pace::Pace;
use mokv_node::{Fresh, Gate};
use mokv_proto::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use mokv_store::command::{self, OutcomeResult, Rejection};
use tonic::{Code, Request, Response, Status};

use super::{Etcd, error, unexpected, write};
use crate::call::incoming::Requests;
use crate::call::outgoing::Responses;
use crate::kv::lease::keep_alives;

/// Minimum lease TTL in seconds. Shorter TTLs are raised to this value, so that a lease can survive a leader election.
pub(super) const TTL_MIN: i64 = 2;

/// Maximum lease TTL in seconds. Longer TTLs are rejected, as in etcd.
const TTL_MAX: i64 = 9_000_000_000;

pub(super) async fn grant(gate: &Gate, id: i64, ttl: i64) -> Result<i64, Status> {
    match write(gate, command::grant_lease(id.cast_unsigned(), Duration::from_secs(ttl.unsigned_abs()))).await? {
        OutcomeResult::GrantLease(granted) => Ok(granted.lease_id.cast_signed()),
        _ => Err(unexpected()),
    }
}

/// Calls `take` for each key attached to the lease. Stops early if the lease expires or is revoked.
async fn each_key(gate: &Gate, fresh: Fresh, id: i64, mut take: impl FnMut(Bytes)) -> Result<(), RequestError> {
    let take_all = |key| {
        take(key);
        true
    };
    match gate.each_lease_key(fresh, id.cast_unsigned(), Bytes::new(), take_all).await {
        Err(RequestError::Rejected(Rejection::LeaseNotFound)) => Ok(()),
        ended => ended,
    }
}

impl Etcd {
    async fn keep_alive(self, gate: Gate, pace: Pace, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        let ttl = match gate.keep_alive_at(&pace, id.cast_unsigned()).await {
            Err(RequestError::ReadTimeout { .. }) => return Err(error::error(Code::Unavailable, "no leader")),
            // A lease that no longer exists is reported with a TTL of 0 instead of an error.
            kept => kept?.map_or(0, seconds),
        };
        Ok(LeaseKeepAliveResponse { header: self.present_header(), id, ttl })
    }
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

/// The handlers of the methods. See `routes.rs`.
impl Etcd {
    pub(crate) async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let gate = self.begin(&request).await?;
        let LeaseGrantRequest { id, ttl } = request.into_inner();
        if ttl > TTL_MAX {
            return Err(error::error(Code::OutOfRange, "too large lease TTL"));
        }
        let ttl = ttl.max(TTL_MIN);
        let id = grant(&gate, id, ttl).await?;
        Ok(Response::new(LeaseGrantResponse { header: self.present_header(), id, ttl, error: String::new() }))
    }

    pub(crate) async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let gate = self.begin(&request).await?;
        let revoke = command::revoke_lease(request.get_ref().id.cast_unsigned());
        match write(&gate, revoke).await? {
            OutcomeResult::RevokeLease(revoked) => {
                Ok(Response::new(LeaseRevokeResponse { header: Some(self.header(revoked.revision)) }))
            }
            _ => Err(unexpected()),
        }
    }

    pub(crate) async fn lease_keep_alive(
        &self,
        request: Request<Requests<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Responses<LeaseKeepAliveResponse>>, Status> {
        let etcd = self.clone();
        let keep_alive =
            move |gate, pace, request: LeaseKeepAliveRequest| etcd.clone().keep_alive(gate, pace, request.id);
        Ok(Response::new(keep_alives(self.gate(&request), request.into_inner(), keep_alive, self.stopping.clone())))
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let gate = self.begin(&request).await?;

        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let time = gate.lease_time(id.cast_unsigned()).await?;
        let mut answer = LeaseTimeToLiveResponse { header: self.present_header(), id, ttl: -1, ..Default::default() };
        let Some(time) = time else { return Ok(Response::new(answer)) };
        (answer.ttl, answer.granted_ttl) = (seconds(time.remaining), seconds(time.ttl));
        if keys {
            let fresh = gate.latest().await?;
            let mut bytes = 0;
            each_key(&gate, fresh, id, |key| bytes += key.len() + 2 * size_of::<Bytes>()).await?;
            super::range::reserve(&gate, bytes).await?;
            each_key(&gate, fresh, id, |key| answer.keys.push(key)).await?;
        }
        Ok(Response::new(answer))
    }

    pub(crate) async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let gate = self.begin(&request).await?;
        let leases =
            gate.lease_ids(gate.latest().await?).await?.into_iter().map(|id| LeaseStatus { id: id.cast_signed() });
        Ok(Response::new(LeaseLeasesResponse { header: self.present_header(), leases: leases.collect() }))
    }
}
