//! Handles `GET /v1/history/KEY`, which returns a key's versions, newest first.
//!
//! With `revision` or `time_ms`, the answer is the one version that was current then, which may come from the backup.

use mokv_base::types::error::RequestError;
use mokv_proto::api::GetResponse;
use mokv_proto::inspect::read_past_request::Moment;
use mokv_proto::inspect::{KeyVersion, ListVersionsRequest, PastPair, ReadPastRequest, ReadPastResponse};
use mokv_proto::phrases::WITHHELD;
use prost::Message;
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::codegen::http::request::Parts;

use super::caller::HttpCaller;
use super::parameters::Parameters;
use super::problem::Problem;
use super::{Web, json, kv};
use crate::call::status;

/// Memory that a change takes, apart from its key and value.
const EVENT_BYTES: usize = 512;

/// Default limit on the number of changes in a response.
const LIMIT: u64 = 100;

/// `path` is `None` if the key is in the query.
pub(super) async fn of_key(
    caller: &HttpCaller,
    web: &Web,
    path: Option<&str>,
    head: &Parts,
) -> Result<Response<Body>, Problem> {
    let parameters = Parameters::parse(head.uri.query(), &["key", "values", "limit", "revision", "time_ms"])?;
    let moment = match ["revision", "time_ms"].map(|name| parameters.bytes(name).is_some()) {
        [false, false] => None,
        [true, false] => Some(Moment::Revision(parameters.number("revision")?)),
        [false, true] => Some(Moment::TimeMs(parameters.number("time_ms")?)),
        [true, true] => return Err(status::invalid("time_ms", "give either a revision or a time").into()),
    };
    let with_values = parameters.flag("values")?;
    let limit = match parameters.number("limit")? {
        0 => LIMIT,
        limit => limit.min(10 * LIMIT),
    } as usize;
    let key = match path {
        Some(path) => kv::only_key_of(path, head)?,
        None => parameters.text("key")?.unwrap_or_default().to_owned(),
    };
    if moment.is_some() {
        return version_at(caller, ReadPastRequest { prefix: key, single_key: true, moment }, with_values).await;
    }
    let bytes_max = web.node.limits().answer_bytes_max();
    // Reserve memory for three copies of each value: encoded, decoded, and in the list of versions.
    let reserved_bytes = if with_values { 3 * bytes_max } else { 0 };
    let gate = caller.admit(&web.node, "/mokv.inspect.v1.Inspect/ListVersions").await?;
    let _memory = gate.reserve_all_results(reserved_bytes + limit * (key.len() + EVENT_BYTES)).await?;
    let (mut versions, mut value_bytes, mut more) = (Vec::<KeyVersion>::new(), 0, false);
    let last_page = loop {
        let before_revision = versions.last().map_or(0, |oldest| oldest.revision);
        let asked = ListVersionsRequest { key: key.clone(), before_revision, keys_only: !with_values };
        let mut page = caller.inspect().list_versions(asked).await?.into_inner();
        for version in std::mem::take(&mut page.versions) {
            more |= versions.len() == limit || (!versions.is_empty() && value_bytes + version.value.len() > bytes_max);
            if !more {
                value_bytes += version.value.len();
                versions.push(version);
            }
        }
        if more || !page.more {
            break page;
        }
    };
    if last_page.withheld && !more {
        return Err(Status::from(RequestError::Unavailable { reason: WITHHELD.into() }).into());
    }
    let oldest_kept = versions.last().filter(|oldest| !oldest.from_history).map(|oldest| oldest.revision);
    let (oldest_revision, keep_versions) = (oldest_kept.unwrap_or(last_page.history_from), last_page.keep_versions);
    caller.budget().reserve_response(value_bytes + versions.len() * (key.len() + EVENT_BYTES / 4)).await;
    let to_json = move || {
        let changes: Vec<Value> = versions.into_iter().map(|version| change(&key, version, with_values)).collect();
        json!({ "changes": changes, "more": more, "oldest_revision": oldest_revision, "keep_versions": keep_versions })
    };
    caller.respond(to_json).await
}

/// Responds with the key's version at the requested time or revision. The `changes` list is empty if the key did not
/// exist at that point.
async fn version_at(
    caller: &HttpCaller,
    request: ReadPastRequest,
    with_value: bool,
) -> Result<Response<Body>, Problem> {
    let mut responses = caller.stream("/mokv.inspect.v1.Inspect/Recall", &request).await?;
    let mut past = ReadPastResponse::default();
    while past.pairs.is_empty()
        && let Some(fields) = responses.next().await?
    {
        past.merge(fields.data).map_err(|error| Status::internal(error.to_string()))?;
    }
    if past.pairs.iter().any(|pair| pair.purged) {
        return Err(Status::not_found("the earlier values of this key were purged").into());
    }
    let to_json = move || {
        let change = |PastPair { value, create_revision, mod_revision, version, ends, .. }| {
            let pair = GetResponse {
                key: request.prefix.clone(),
                value,
                create_revision,
                mod_revision,
                version,
                ..Default::default()
            };
            let mut fields = json::pair(&pair, with_value);
            (fields["type"], fields["expires"]) = ("put".into(), ends.into());
            fields
        };
        let changes: Vec<Value> = past.pairs.into_iter().map(change).collect();
        json!({ "changes": changes, "more": false, "oldest_revision": past.revision })
    };
    caller.respond(to_json).await
}

fn change(key: &str, change: KeyVersion, with_value: bool) -> Value {
    let KeyVersion { revision: mod_revision, deleted, value, create_revision, version, lease_id, ttl_ms, .. } = change;
    let key = key.to_owned();
    let pair =
        GetResponse { key, value, create_revision, mod_revision, version, lease_id, ttl_ms, ..Default::default() };
    let mut fields = json::pair(&pair, with_value && !deleted);
    fields["type"] = if deleted { "delete" } else { "put" }.into();
    if change.time_ms > 0 {
        fields["time_ms"] = change.time_ms.into();
    }
    if !change.user.is_empty() {
        fields["user"] = change.user.into();
    }
    if change.expired {
        fields["expired"] = true.into();
    }
    fields
}
