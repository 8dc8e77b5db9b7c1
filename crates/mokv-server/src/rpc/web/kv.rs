//! Handles `GET`, `PUT` and `DELETE` on `/v1/kv/KEY`. The body is the raw value, and the ETag is the revision of the
//! key's last write.

use http_body_util::Full;
use mokv_proto::api::condition::Is;
use mokv_proto::api::{Condition, Consistency, DeleteRequest, GetRequest, GetResponse, RequestId, SetRequest};
use tonic::body::Body;
use tonic::codegen::http::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response, StatusCode};

use super::caller::Caller;
use super::parameters::{Parameters, key_of_path};
use super::problem::Problem;
use super::{HttpService, Web, json, not_allowed, respond};

const REVISION: HeaderName = HeaderName::from_static("mokv-revision");
const MOD_REVISION: HeaderName = HeaderName::from_static("mokv-mod-revision");
const CREATE_REVISION: HeaderName = HeaderName::from_static("mokv-create-revision");
const VERSION: HeaderName = HeaderName::from_static("mokv-version");
const LEASE: HeaderName = HeaderName::from_static("mokv-lease");
const TTL: HeaderName = HeaderName::from_static("mokv-ttl-ms");

/// Header with the request ID that makes a write safe to retry. The value consists of the three fields of `RequestId`:
/// `client_id/sequence/first_unanswered`.
const REQUEST: HeaderName = HeaderName::from_static("mokv-request");

pub(super) async fn answer<S: HttpService>(
    caller: &Caller<S>,
    web: &Web,
    path: &str,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    of_key(caller, web, key_of_path(path)?, head, body).await
}

/// Handles a request for a single key, which was given either in the path or in the `key` query parameter.
pub(super) async fn of_key<S: HttpService>(
    caller: &Caller<S>,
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
        Some("local") => Ok(Consistency::Local),
        Some(other) => Err(Problem::invalid(format!("consistency must be linearizable or local, not {other}"))),
    }
}

async fn get<S: HttpService>(caller: &Caller<S>, key: String, head: &Parts) -> Result<Response<Body>, Problem> {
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
    headers.insert(VERSION, found.version.into());
    if found.lease_id != 0 {
        headers.insert(LEASE, found.lease_id.into());
    }
    if found.ttl_ms != 0 {
        headers.insert(TTL, found.ttl_ms.into());
    }
}

async fn put<S: HttpService>(
    caller: &Caller<S>,
    web: &Web,
    key: String,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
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
        value: caller.body(&web.node, "/api.KV/Set", body).await?,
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

async fn delete<S: HttpService>(caller: &Caller<S>, key: String, head: &Parts) -> Result<Response<Body>, Problem> {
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
    let problem =
        Problem::new(StatusCode::PRECONDITION_FAILED, "CONDITION_NOT_MET", format!("nothing was written: {now}"));
    if mod_revision == 0 { problem } else { problem.with_header(ETAG, etag(mod_revision)) }
}

fn etag(mod_revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{mod_revision}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}

/// The parsed value of an `If-Match` or `If-None-Match` header.
#[derive(Debug, PartialEq)]
enum Tags {
    /// The wildcard `*`, which matches any revision.
    Any,
    These(Vec<u64>),
}

impl Tags {
    fn matches(&self, mod_revision: u64) -> bool {
        match self {
            Self::Any => true,
            Self::These(revisions) => revisions.contains(&mod_revision),
        }
    }
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    let Some(text) = headers.get(name) else { return Ok(None) };
    let text = text.to_str().unwrap_or_default().trim();
    if text == "*" {
        return Ok(Some(Tags::Any));
    }
    let revision = |tag: &str| {
        // Accept weak ETags (`W/`), because proxies add that prefix when they compress a response.
        let quoted = tag.trim().strip_prefix("W/").unwrap_or(tag.trim());
        quoted.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')).unwrap_or(quoted).parse().ok()
    };
    let revisions = text.split(',').map(revision).collect::<Option<Vec<u64>>>();
    let wrong = || Problem::invalid(format!("{name} must be * or an ETag such as \"41\", not {text}"));
    revisions.map(|revisions| Some(Tags::These(revisions))).ok_or_else(wrong)
}

fn condition(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    let is = match (tags(headers, &IF_MATCH)?, tags(headers, &IF_NONE_MATCH)?) {
        (None, None) => return Ok(None),
        (Some(Tags::Any), None) => Is::Present(true),
        (Some(Tags::These(revisions)), None) if revisions.len() == 1 => Is::ModRevision(revisions[0]),
        (None, Some(Tags::Any)) => Is::Absent(true),
        _ => {
            let known =
                "a write accepts only one of these conditions: If-Match: \"41\", If-Match: * or If-None-Match: *";
            return Err(Problem::invalid(known));
        }
    };
    Ok(Some(Condition { is: Some(is) }))
}

fn request_id(headers: &HeaderMap) -> Result<Option<RequestId>, Problem> {
    let Some(text) = headers.get(REQUEST) else { return Ok(None) };
    let numbers = text.to_str().unwrap_or_default().split('/').map(str::parse).collect::<Result<Vec<u64>, _>>();
    match numbers.as_deref() {
        Ok([client_id, sequence, first_unanswered]) => {
            let (client_id, sequence, first_unanswered) = (*client_id, *sequence, *first_unanswered);
            Ok(Some(RequestId { client_id, sequence, first_unanswered }))
        }
        _ => Err(Problem::invalid(
            "mokv-request must be CLIENT/SEQUENCE/FIRST: the client_id that POST /v1/sessions returned, the number of this request, and \
             the lowest request number that is still awaiting a response",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(fields: &[(HeaderName, &str)]) -> HeaderMap {
        fields.iter().map(|(name, value)| (name.clone(), HeaderValue::from_str(value).expect("a header"))).collect()
    }

    #[test]
    fn conditions_are_etags() {
        let condition = |fields: &[_]| condition(&headers(fields)).map(|condition| condition.and_then(|one| one.is));
        let table = [
            (vec![], None),
            (vec![(IF_MATCH, "\"41\"")], Some(Is::ModRevision(41))),
            (vec![(IF_MATCH, "W/\"41\"")], Some(Is::ModRevision(41))),
            (vec![(IF_MATCH, "41")], Some(Is::ModRevision(41))),
            (vec![(IF_MATCH, "*")], Some(Is::Present(true))),
            (vec![(IF_NONE_MATCH, "*")], Some(Is::Absent(true))),
        ];
        for (fields, expected) in table {
            assert_eq!(condition(&fields), Ok(expected), "{fields:?}");
        }
        condition(&[(IF_MATCH, "\"a\"")]).expect_err("ETag is not a revision");
        condition(&[(IF_MATCH, "\"1\""), (IF_NONE_MATCH, "*")]).expect_err("two conditions");
        condition(&[(IF_NONE_MATCH, "\"1\"")]).expect_err("only valid for reads");
    }

    #[test]
    fn request_id_header_is_parsed() {
        let id = request_id(&headers(&[(REQUEST, "7/3/2")])).expect("an id").expect("an id");
        assert_eq!((id.client_id, id.sequence, id.first_unanswered), (7, 3, 2));
        request_id(&headers(&[(REQUEST, "7/3")])).expect_err("too short");
    }
}
