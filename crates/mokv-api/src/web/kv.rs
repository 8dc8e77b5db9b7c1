//! Handles `GET`, `PUT` and `DELETE` on `/v1/kv/KEY`, and increments. The body is the raw value, and the ETag is the
//! revision of the key's last write.

use http_body_util::Full;
use mokv_proto::api::{Consistency, DeleteRequest, GetRequest, GetResponse, IncrementRequest, SetRequest};
use tonic::body::Body;
use tonic::codegen::http::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response, StatusCode};

use super::caller::HttpCaller;
use super::headers::{condition, request_id, tags};
use super::parameters::{self, Parameters, key_of_path};
use super::problem::Problem;
use super::{Web, json, not_allowed, respond};
use crate::call::http::Content;

const REVISION: HeaderName = HeaderName::from_static("mokv-revision");
const MOD_REVISION: HeaderName = HeaderName::from_static("mokv-mod-revision");
const CREATE_REVISION: HeaderName = HeaderName::from_static("mokv-create-revision");
const VERSION: HeaderName = HeaderName::from_static("mokv-version");
const LEASE: HeaderName = HeaderName::from_static("mokv-lease");
const CONSISTENCY: HeaderName = HeaderName::from_static("mokv-consistency");
const TTL: HeaderName = HeaderName::from_static("mokv-ttl-ms");
const EXPIRES_AT: HeaderName = HeaderName::from_static("mokv-expires-at-ms");

pub(super) async fn answer(
    caller: &HttpCaller,
    web: &Web,
    path: &str,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    of_key(caller, web, only_key_of(path, head)?, head, body).await
}

/// Returns the key in the path. Refuses a second key in the query.
pub(super) fn only_key_of(path: &str, head: &Parts) -> Result<String, Problem> {
    match parameters::names_key(head.uri.query()) {
        true => Err(Problem::invalid("the key is given twice: put it either in the path or in the parameter key")),
        false => key_of_path(path),
    }
}

/// Handles `POST /v1/increment/KEY`. `path` is `None` if the key is in the query.
pub(super) async fn increment(
    caller: &HttpCaller,
    path: Option<&str>,
    head: &Parts,
) -> Result<Response<Body>, Problem> {
    let parameters = Parameters::parse(head.uri.query(), &["key", "by", "ttl"])?;
    let key = match path {
        Some(path) => only_key_of(path, head)?,
        None => parameters.text("key")?.unwrap_or_default().to_owned(),
    };
    let by = parameters.text("by")?.unwrap_or("1");
    let delta = by.parse().map_err(|_| Problem::invalid(format!("by must be a whole number of 64 bits, not {by}")))?;
    let (request_id, ttl_ms) = (request_id(&head.headers)?, parameters.millis("ttl")?);
    let sum = caller.kv().increment(IncrementRequest { key, delta, request_id, ttl_ms }).await?.into_inner();
    Ok(respond(&json::incremented(&sum)))
}

/// Handles a request for a single key, which was given either in the path or in the `key` query parameter.
pub(super) async fn of_key(
    caller: &HttpCaller,
    web: &Web,
    key: String,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    match head.method {
        Method::GET | Method::HEAD => get(caller, key, head).await,
        Method::PUT => put(caller, web, key, head, body).await,
        Method::DELETE => delete(caller, key, head).await,
        _ => Err(not_allowed("GET, HEAD, PUT, DELETE")),
    }
}

/// Parses the `consistency` query parameter. The default is linearizable.
pub(super) fn consistency(parameters: &Parameters) -> Result<Consistency, Problem> {
    match parameters.text("consistency")? {
        None | Some("linearizable") => Ok(Consistency::Linearizable),
        Some("lease") => Ok(Consistency::Lease),
        Some("local") => Ok(Consistency::Local),
        Some(other) => Err(Problem::invalid(format!("consistency must be linearizable, lease or local, not {other}"))),
    }
}

async fn get(caller: &HttpCaller, key: String, head: &Parts) -> Result<Response<Body>, Problem> {
    let known = ["key", "revision", "consistency", "min_revision", "max_staleness"];
    let parameters = Parameters::parse(head.uri.query(), &known)?;
    let found = GetRequest {
        key,
        consistency: consistency(&parameters)?.into(),
        min_revision: parameters.number("min_revision")?,
        max_staleness_ms: parameters.millis("max_staleness")?,
        revision: parameters.number("revision")?,
    };
    let found = caller.kv().get(found).await?.into_inner();
    if tags(&head.headers, &IF_MATCH)?.is_some_and(|tags| !tags.matches(found.mod_revision)) {
        return Err(not_met(found.mod_revision));
    }
    let is_known = tags(&head.headers, &IF_NONE_MATCH)?.is_some_and(|tags| tags.matches(found.mod_revision));
    let mut response = if is_known {
        let mut unchanged = Response::new(Body::empty());
        *unchanged.status_mut() = StatusCode::NOT_MODIFIED;
        unchanged
    } else {
        let is_text = std::str::from_utf8(&found.value).is_ok();
        let mut response = Response::new(Body::new(Full::new(found.value.clone())));
        let kind = if is_text { "text/plain; charset=utf-8" } else { "application/octet-stream" };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        // Sandbox the response, so that a browser never runs scripts contained in a stored value.
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
        response
    };
    describe(response.headers_mut(), &found);
    Ok(response)
}

/// Adds the key's metadata to the response headers.
fn describe(headers: &mut HeaderMap, found: &GetResponse) {
    headers.insert(ETAG, etag(found.mod_revision));
    headers.insert(REVISION, found.revision.into());
    // Repeat the ETag's revision in a separate header, because compressing proxies may weaken or drop ETags.
    headers.insert(MOD_REVISION, found.mod_revision.into());
    headers.insert(CREATE_REVISION, found.create_revision.into());
    headers.insert(CONSISTENCY, HeaderValue::from_static(found.served().name()));
    headers.insert(VERSION, found.version.into());
    if found.lease_id != 0 {
        headers.insert(LEASE, found.lease_id.into());
    }
    if found.expires_at_ms != 0 {
        headers.insert(EXPIRES_AT, found.expires_at_ms.into());
    }
    if found.ttl_ms != 0 {
        headers.insert(TTL, found.ttl_ms.into());
    }
}

async fn put(caller: &HttpCaller, web: &Web, key: String, head: &Parts, body: Body) -> Result<Response<Body>, Problem> {
    let parameters = Parameters::parse(head.uri.query(), &["key", "ttl", "lease", "keep_ttl"])?;
    let condition = condition(&head.headers)?;
    let request_id = request_id(&head.headers)?;
    let set = SetRequest {
        key,
        request_id,
        condition,
        ttl_ms: parameters.millis("ttl")?,
        lease_id: parameters.number("lease")?,
        keep_ttl: parameters.flag("keep_ttl")?,
        value: caller.body(&web.node, "/api.KV/Set", body, Content::Value).await?,
        ..SetRequest::default()
    };
    let written = caller.kv().set(set).await?.into_inner();
    if !written.ok {
        return Err(not_met(written.mod_revision));
    }
    let mut response = respond(&json::written(&written));
    response.headers_mut().insert(ETAG, etag(written.mod_revision));
    response.headers_mut().insert(REVISION, written.revision.into());
    Ok(response)
}

async fn delete(caller: &HttpCaller, key: String, head: &Parts) -> Result<Response<Body>, Problem> {
    Parameters::parse(head.uri.query(), &["key"])?;
    let condition = condition(&head.headers)?;
    let request_id = request_id(&head.headers)?;
    let deleted = caller.kv().delete(DeleteRequest { key, request_id, condition, return_previous: false }).await?;
    let deleted = deleted.into_inner();
    if !deleted.ok {
        return Err(not_met(deleted.mod_revision));
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response.headers_mut().insert(REVISION, deleted.revision.into());
    Ok(response)
}

/// Returns the 412 error for a failed conditional write. `mod_revision` is the key's current revision, or 0 if the key
/// does not exist.
fn not_met(mod_revision: u64) -> Problem {
    let now = match mod_revision {
        0 => "the key has no value".to_owned(),
        revision => format!("the key was last written in revision {revision}"),
    };
    let problem = Problem::new(
        StatusCode::PRECONDITION_FAILED,
        "CONDITION_NOT_MET",
        format!("the condition did not hold: {now}"),
    );
    if mod_revision == 0 { problem } else { problem.with_header(ETAG, etag(mod_revision)) }
}

fn etag(mod_revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{mod_revision}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}
