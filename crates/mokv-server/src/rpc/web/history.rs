//! Handles `GET /v1/history/KEY`, which returns a key's retained changes, newest first.

use std::collections::VecDeque;

use mokv_proto::api::{GetRequest, WatchEvent, WatchRequest, WatchResponse};
use prost::Message;
use serde_json::{Value, json};
use tokio::task::yield_now;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};

use super::caller::Caller;
use super::parameters::{Parameters, key_of_path};
use super::problem::Problem;
use super::{HttpService, Web, json};

/// Interval between progress notifications while a key's history is read through a watch. A notification may be the
/// only sign that the history is complete, so a long interval would delay the response.
const SILENCE_MS: u64 = 100;

/// Memory that a change takes, apart from its key and value.
const EVENT_BYTES: usize = 512;

/// Default limit on the number of changes in a response.
const LIMIT: u64 = 100;

pub(super) async fn of_key<S: HttpService>(
    caller: &Caller<S>,
    web: &Web,
    path: &str,
    head: &Parts,
) -> Result<Response<Body>, Problem> {
    let parameters = Parameters::parse(head.uri.query(), &["values", "limit"])?;
    let with_values = parameters.flag("values")?;
    let limit = match parameters.number("limit")? {
        0 => LIMIT,
        limit => limit.min(10 * LIMIT),
    };
    let key = key_of_path(path)?;
    let last = last_change(caller, &key).await?;
    // The most recent changes, each paired with the size of its value.
    let mut changes = VecDeque::<(usize, WatchEvent)>::new();
    let (mut bytes, bytes_max) = (0, web.node.limits().answer_bytes_max());
    let (mut from, mut more) = (1, false);
    let mut watch = loop {
        let keys_only = !with_values;
        let asked = WatchRequest {
            key: key.clone(),
            start_revision: from,
            keys_only,
            progress_interval_ms: SILENCE_MS,
            ..WatchRequest::default()
        };
        match caller.stream("/api.KV/Watch", &asked).await {
            Ok(watch) => break watch,
            // If the start revision has been compacted, retry from the oldest available one. This can happen
            // repeatedly, because compaction continues between attempts.
            Err(problem) => from = oldest(&problem).filter(|oldest| *oldest > from).ok_or(problem)?,
        }
    };
    let kept_bytes = if with_values { 2 * bytes_max } else { 0 };
    caller.bill().reserve_result(kept_bytes + limit as usize * (key.len() + EVENT_BYTES)).await;
    while let Some(fields) = watch.next().await? {
        // Decode from a slice, so that each event owns its value and the rest of the response is freed.
        let answer = WatchResponse::decode(&*fields.data).map_err(|error| Status::internal(error.to_string()))?;
        for event in answer.events {
            let value_bytes = event.pair.as_ref().map_or(0, |pair| pair.value.len());
            changes.push_front((value_bytes, event));
            bytes += value_bytes;
            while changes.len() > 1 && (changes.len() as u64 > limit || bytes > bytes_max) {
                bytes -= changes.pop_back().map_or(0, |(bytes, _)| bytes);
                more = true;
            }
        }
        if answer.revision >= last && !answer.more {
            break;
        }
        yield_now().await;
    }
    caller.bill().reserve_response(bytes + changes.len() * (key.len() + EVENT_BYTES / 8)).await;
    let to_json = move || {
        let changes = changes.iter().map(|(_, event)| json::change(event, with_values)).collect::<Vec<Value>>();
        json!({ "changes": changes, "more": more, "oldest_revision": from })
    };
    caller.respond(to_json).await
}

/// Returns the key's last modification revision, or the current store revision if the key does not exist.
async fn last_change<S: HttpService>(caller: &Caller<S>, key: &str) -> Result<u64, Problem> {
    match caller.kv().get(GetRequest { key: key.to_owned(), ..GetRequest::default() }).await {
        Ok(found) => Ok(found.into_inner().mod_revision),
        Err(status) if status.code() == Code::NotFound => {
            Ok(Problem::from(status).figure("revision").unwrap_or_default())
        }
        Err(status) => Err(status.into()),
    }
}

/// Returns the oldest available revision if `problem` is a compaction error.
fn oldest(problem: &Problem) -> Option<u64> {
    problem.figure("oldest").filter(|_| problem.status() == StatusCode::GONE)
}
