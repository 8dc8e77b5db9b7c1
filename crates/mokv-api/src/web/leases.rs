//! Grants, reads, renews and revokes leases under `/v1/leases`.

use futures_util::stream;
use mokv_base::types::error::RequestError;
use mokv_node::CallError;
use mokv_proto::api::{GetLeaseRequest, GrantLeaseRequest, KeepLeaseAliveRequest, RevokeLeaseRequest};
use mokv_store::command::Rejection;
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response};

use super::caller::HttpCaller;
use super::headers::request_id;
use super::parameters::Parameters;
use super::problem::Problem;
use super::{not_allowed, respond};

/// Handles `POST /v1/leases`.
pub(super) async fn grant(caller: &HttpCaller, head: &Parts) -> Result<Response<Body>, Problem> {
    let ttl_ms = Parameters::parse(head.uri.query(), &["ttl"])?.millis("ttl")?;
    if ttl_ms == 0 {
        return Err(Problem::invalid("the TTL is missing: use POST /v1/leases?ttl=60s"));
    }
    let request_id = request_id(&head.headers)?;
    let lease = caller.kv().grant_lease(GrantLeaseRequest { ttl_ms, lease_id: 0, request_id }).await?.into_inner();
    Ok(respond(&json!({ "lease_id": lease.lease_id.to_string(), "ttl_ms": lease.ttl_ms })))
}

/// Handles `/v1/leases/ID` and `/v1/leases/ID/renew`. `path` begins with the ID.
pub(super) async fn answer(caller: &HttpCaller, path: &str, head: &Parts) -> Result<Response<Body>, Problem> {
    let (id, renews) = path.strip_suffix("/renew").map_or((path, false), |id| (id, true));
    let lease_id = || {
        Parameters::parse(head.uri.query(), &[])?;
        id.parse().map_err(|_| Problem::invalid(format!("a lease ID is a decimal number, not {id}")))
    };
    let answer = match (&head.method, renews) {
        (&Method::POST, true) => {
            let lease_id = lease_id()?;
            let renewed = caller.kv().keep_lease_alive(stream::iter([KeepLeaseAliveRequest { lease_id }])).await?;
            let renewed = renewed.into_inner().message().await?.ok_or(CallError::Stopping)?;
            if renewed.ttl_ms == 0 {
                return Err(RequestError::Rejected(Rejection::LeaseNotFound).into());
            }
            json!({ "lease_id": lease_id.to_string(), "ttl_ms": renewed.ttl_ms })
        }
        (&Method::GET | &Method::HEAD, false) => {
            let asked = GetLeaseRequest { lease_id: lease_id()?, ..GetLeaseRequest::default() };
            let lease = caller.kv().get_lease(asked).await?.into_inner();
            json!({ "lease_id": lease.lease_id.to_string(), "ttl_ms": lease.ttl_ms, "remaining_ms": lease.remaining_ms })
        }
        (&Method::DELETE, false) => {
            let asked = RevokeLeaseRequest { lease_id: lease_id()?, request_id: request_id(&head.headers)? };
            let revoked = caller.kv().revoke_lease(asked).await?.into_inner();
            json!({ "deleted": revoked.deleted, "revision": revoked.revision })
        }
        (_, true) => return Err(not_allowed("POST")),
        (_, false) => return Err(not_allowed("GET, HEAD, DELETE")),
    };
    Ok(respond(&answer))
}
