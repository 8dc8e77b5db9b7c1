//! Handles `GET /v1/history/KEY`, which returns a key's versions, newest first.
//!
//! If the key has kept versions, these are the answer. Otherwise a watch replays the history that all keys share.
//! With `revision` or `time_ms`, the answer is the one version that was current then, which may come from the backup.

use std::collections::VecDeque;

use mokv_base::types::error::RequestError;
use mokv_proto::api::watch_event::Kind;
use mokv_proto::api::{GetRequest, GetResponse, WatchRequest, WatchResponse};
use mokv_proto::inspect::read_past_request::Moment;
use mokv_proto::inspect::{KeyVersion, ListVersionsRequest, PastPair, ReadPastRequest, ReadPastResponse};
use mokv_proto::phrases::WITHHELD;
use prost::Message;
use serde_json::{Value, json};
use tokio::task::yield_now;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};

use super::caller::HttpCaller;
use super::parameters::Parameters;
use super::problem::Problem;
use super::{Web, json, kv};
use crate::call::status;

/// Interval between progress notifications while a key's history is read through a watch. A notification may be the
/// only sign that the history is complete, so a long interval would delay the response.
const SILENCE_MS: u64 = 100;

/// Memory that a change takes, apart from its key and value.
const EVENT_BYTES: usize = 512;

/// Default limit on the number of changes in a response.
const LIMIT: u64 = 100;

/// The newest versions of one key that fit into a response.
struct Versions {
    key: String,
    with_values: bool,
    limit: usize,
    bytes_max: usize,
    newest_first: VecDeque<KeyVersion>,
    value_bytes: usize,
    /// Whether older versions were left out.
    more: bool,
}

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
    let (bytes_max, newest_first) = (web.node.limits().answer_bytes_max(), VecDeque::new());
    let mut found = Versions { key, with_values, limit, bytes_max, newest_first, value_bytes: 0, more: false };
    // Reserve memory for three copies of each value: encoded, decoded, and in the list of versions.
    let value_bytes = if with_values { 3 * bytes_max } else { 0 };
    let gate = caller.admit(&web.node, "/mokv.inspect.v1.Inspect/ListVersions").await?;
    let _memory = gate.reserve_all_results(value_bytes + limit * (found.key.len() + EVENT_BYTES)).await?;
    let keep_versions = found.read_kept(caller).await?;
    let oldest_revision = match found.newest_first.back() {
        Some(oldest) => oldest.revision,
        None => found.replay(caller).await?,
    };
    caller
        .budget()
        .reserve_response(found.value_bytes + found.newest_first.len() * (found.key.len() + EVENT_BYTES / 4))
        .await;
    let to_json = move || {
        let changes: Vec<Value> = found.newest_first.iter().map(|version| found.to_json(version)).collect();
        json!({ "changes": changes, "more": found.more, "oldest_revision": oldest_revision, "keep_versions": keep_versions })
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

impl Versions {
    /// Reads the kept versions, and returns how many the key's prefix keeps.
    async fn read_kept(&mut self, caller: &HttpCaller) -> Result<u32, Problem> {
        loop {
            let before_revision = self.newest_first.back().map_or(0, |oldest| oldest.revision);
            let asked = ListVersionsRequest { key: self.key.clone(), before_revision, keys_only: !self.with_values };
            let page = caller.inspect().list_versions(asked).await?.into_inner();
            self.value_bytes += page.versions.iter().map(|version| version.value.len()).sum::<usize>();
            self.newest_first.extend(page.versions);
            self.drop_surplus();
            if self.more || !page.more {
                return Ok(page.keep_versions);
            }
        }
    }

    /// Reads all values of the key that the shared history still has. Returns the revision at which it begins.
    async fn replay(&mut self, caller: &HttpCaller) -> Result<u64, Problem> {
        let (last, current) = self.current(caller).await?;
        let mut from = 1;
        let mut watch = loop {
            let asked = WatchRequest {
                key: self.key.clone(),
                start_revision: from,
                keys_only: !self.with_values,
                previous: true,
                progress_interval_ms: SILENCE_MS,
                ..WatchRequest::default()
            };
            match caller.stream("/api.KV/Watch", &asked).await {
                Ok(watch) => break watch,
                Err(problem) if problem.detail().contains(WITHHELD) => {
                    return Err(Status::from(RequestError::Unavailable { reason: WITHHELD.into() }).into());
                }
                // If the start revision has been compacted, retry from the oldest available one. This can happen
                // repeatedly, because compaction continues between attempts.
                Err(problem) => from = oldest(&problem).filter(|oldest| *oldest > from).ok_or(problem)?,
            }
        };

        while let Some(fields) = watch.next().await? {
            // Decode from a slice, so that each event owns its value and the rest of the response is freed.
            let answer = WatchResponse::decode(&*fields.data).map_err(|error| Status::internal(error.to_string()))?;
            for event in answer.events {
                let deleted = event.kind() == Kind::Delete;
                if let Some(replaced) = event.previous.filter(|_| self.newest_first.is_empty()) {
                    self.add_newer(replaced, false);
                }
                self.add_newer(event.pair.unwrap_or_default(), deleted);
            }
            if answer.revision >= last && !answer.more {
                break;
            }
            yield_now().await;
        }
        if let Some(unchanged) = current.filter(|_| self.newest_first.is_empty()) {
            self.add_newer(unchanged, false);
        }
        Ok(from)
    }

    /// Returns the key's pair and the revision of its last write. For a missing key, returns the store's revision.
    async fn current(&self, caller: &HttpCaller) -> Result<(u64, Option<GetResponse>), Problem> {
        match caller.kv().get(GetRequest { key: self.key.clone(), ..GetRequest::default() }).await {
            Ok(found) => {
                let GetResponse { value, mod_revision, .. } = found.get_ref();
                let value = if self.with_values { value.clone() } else { Default::default() };
                Ok((*mod_revision, Some(GetResponse { value, ..found.into_inner() })))
            }
            Err(status) if status.code() == Code::NotFound => {
                Ok((Problem::from(status).figure("revision").unwrap_or_default(), None))
            }
            Err(status) => Err(status.into()),
        }
    }

    fn add_newer(&mut self, pair: GetResponse, deleted: bool) {
        let GetResponse { value, create_revision, mod_revision: revision, version, lease_id, ttl_ms, .. } = pair;
        self.value_bytes += value.len();
        let kept =
            KeyVersion { revision, deleted, value, create_revision, version, lease_id, ttl_ms, ..Default::default() };
        self.newest_first.push_front(kept);
        self.drop_surplus();
    }

    fn drop_surplus(&mut self) {
        while self.newest_first.len() > 1 && (self.newest_first.len() > self.limit || self.value_bytes > self.bytes_max)
        {
            self.value_bytes -= self.newest_first.pop_back().map_or(0, |oldest| oldest.value.len());
            self.more = true;
        }
    }

    fn to_json(&self, change: &KeyVersion) -> Value {
        let KeyVersion { revision: mod_revision, deleted, create_revision, version, lease_id, ttl_ms, .. } = *change;
        let (key, value) = (self.key.clone(), change.value.clone());
        let pair =
            GetResponse { key, value, create_revision, mod_revision, version, lease_id, ttl_ms, ..Default::default() };
        let mut fields = json::pair(&pair, self.with_values && !deleted);
        fields["type"] = if deleted { "delete" } else { "put" }.into();
        if change.time_ms > 0 {
            fields["time_ms"] = change.time_ms.into();
        }
        if !change.user.is_empty() {
            fields["user"] = change.user.clone().into();
        }
        if change.expired {
            fields["expired"] = true.into();
        }
        fields
    }
}

/// Returns the oldest available revision if `problem` is a compaction error.
fn oldest(problem: &Problem) -> Option<u64> {
    problem.figure("oldest").filter(|_| problem.status() == StatusCode::GONE)
}
