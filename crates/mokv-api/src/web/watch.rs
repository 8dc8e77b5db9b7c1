//! Handles `GET /v1/watch`, which streams changes as server-sent events, one per revision.
//!
//! The event ID is the revision. Browsers send the last ID when they reconnect, so the watch can resume on any node.
//!
//! | event | data |
//! |---|---|
//! | `change` | the puts and deletes of one revision |
//! | `list` | the keys that exist when the watch starts (with `list=1`) |
//! | `progress` | no further changes up to this revision; also prevents proxy timeouts |
//! | `reset` | missed changes are no longer available, so a full list follows |

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use mokv_node::Node;
use mokv_proto::api::{WatchEvent, WatchRequest, WatchResponse};
use prost::Message;
use serde_json::{Value, json};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Response, StatusCode};

use super::caller::HttpCaller;
use super::parameters::Parameters;
use super::problem::Problem;
use super::{Web, json};
use crate::call::http::{GrpcReply, exactly};

/// Interval between progress events. They prevent proxies from closing the connection, which typically happens after a
/// minute of inactivity.
const PROGRESS_MS: u64 = 15_000;

/// Delay before a browser reconnects after losing the event stream.
const RETRY_MS: u64 = 1_000;

const WATCH: &str = "/api.KV/Watch";

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub(super) async fn follow(caller: &HttpCaller, web: &Web, head: &Parts) -> Result<Response<Body>, Problem> {
    let known = ["key", "prefix", "start", "end", "values", "list", "revision"];
    let parameters = Parameters::parse(head.uri.query(), &known)?;
    let text = |name| parameters.text(name).map(|text| text.unwrap_or_default().to_owned());
    let last = last_event(head)?;
    let from = parameters.number("revision")?;
    let asked = WatchRequest {
        key: text("key")?,
        prefix: text("prefix")?,
        start: text("start")?,
        end: text("end")?,
        start_revision: last.map_or(from, |last| last.saturating_add(1)),
        list_first: parameters.flag("list")? && last.is_none(),
        keys_only: !parameters.flag("values")?,
        progress_interval_ms: PROGRESS_MS,
        ..WatchRequest::default()
    };
    let mut watch = Watch { caller: caller.clone(), needs_list: asked.list_first, asked, newest: 0 };
    let opened = match last {
        // The client's revision is ahead of the cluster, so the data was restored or wiped. Start over with a full
        // list.
        Some(last) if !has_reached(caller, &web.node, last).await? => None,
        _ => match watch.open().await {
            // The changes that the client missed have been compacted. Start over with a full list.
            Err(problem) if last.is_some() && problem.status() == StatusCode::GONE => None,
            opened => Some(opened?),
        },
    };
    let begins_anew = opened.is_none();
    let answers = match opened {
        Some(answers) => answers,
        None => watch.open_anew().await?,
    };
    let begin = format!("retry: {RETRY_MS}\n\n{}", if begins_anew { RESET } else { "" });
    let events = stream::once(std::future::ready(Ok(frame(begin)))).chain(watch.events(answers));
    let mut response = Response::new(Body::new(StreamBody::new(events)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Disable nginx's response buffering, so that each event is delivered immediately.
    headers.insert(HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));
    Ok(response)
}

/// Parses the `Last-Event-ID` header, which a browser sends when it reconnects.
fn last_event(head: &Parts) -> Result<Option<u64>, Problem> {
    let text = head.headers.get(LAST_EVENT_ID).map(|id| id.to_str().unwrap_or("?")).filter(|id| !id.is_empty());
    let wrong = |_| Problem::invalid("last-event-id must be the revision number of a previously received event");
    text.map(str::parse).transpose().map_err(wrong)
}

/// Returns whether the cluster has reached `revision`. If this node is behind that revision, waits for it to catch up
/// with the leader first.
async fn has_reached(caller: &HttpCaller, node: &Node, revision: u64) -> Result<bool, Problem> {
    if node.revision() < revision {
        caller.admit(node, WATCH).await?.latest().await?;
    }
    Ok(node.revision() >= revision)
}

/// The event that tells a client to start over. Its empty `id` field clears the browser's last event ID.
const RESET: &str = "event: reset\nid:\ndata: {}\n\n";

fn frame(text: impl Into<Vec<u8>>) -> Frame<Bytes> {
    Frame::data(exactly(text))
}

/// The state of an HTTP watch, including the request needed to restart it.
struct Watch {
    caller: HttpCaller,
    asked: WatchRequest,
    /// The latest revision sent to the client.
    newest: u64,
    /// Whether the client is still waiting for the initial list. A `list` event is sent even if there are no keys.
    needs_list: bool,
}

impl Watch {
    async fn open(&self) -> Result<GrpcReply, Problem> {
        self.caller.stream(WATCH, &self.asked).await
    }

    async fn open_anew(&mut self) -> Result<GrpcReply, Problem> {
        self.needs_list = true;
        let asked = WatchRequest { start_revision: 0, list_first: true, ..self.asked.clone() };
        self.caller.stream(WATCH, &asked).await
    }

    fn events(self, answers: GrpcReply) -> BoxStream<'static, Result<Frame<Bytes>, Status>> {
        let events = stream::unfold(Some((self, answers)), |state| async move {
            let (mut watch, mut answers) = state?;
            match answers.next().await.transpose()? {
                Ok(fields) => {
                    let (with_values, newest, needs_list) = (!watch.asked.keys_only, watch.newest, watch.needs_list);
                    let format = move || {
                        let answer = WatchResponse::decode(fields.data).ok()?;
                        Some((messages(&answer, with_values, newest, needs_list), answer.more, answer.revision))
                    };
                    let (text, more, revision) = watch.caller.budget().format(format).await.ok()??;
                    watch.needs_list &= more;
                    watch.newest = watch.newest.max(revision);
                    Some((Ok(frame(text)), Some((watch, answers))))
                }
                // The client fell behind and its unread changes were compacted. Send a reset event and start over with
                // a full list.
                Err(status) if Problem::from(status.clone()).status() == StatusCode::GONE => {
                    let anew = watch.open_anew().await.ok()?;
                    Some((Ok(frame(RESET)), Some((watch, anew))))
                }
                // End the stream on any other error. The browser reconnects and receives the error as an HTTP response.
                Err(_) => None,
            }
        });
        events.boxed()
    }
}

/// Formats a watch response as server-sent events. `newest` is the revision of the previous response. `needs_list` is
/// true until the initial list is complete.
fn messages(answer: &WatchResponse, with_values: bool, newest: u64, needs_list: bool) -> Vec<u8> {
    let mut text = Vec::new();
    // Set the event ID only on the last part of a revision or key list. Browsers resume after the last ID they saw, so
    // a client that disconnects midway receives all parts again.
    let id = (!answer.more).then_some(answer.revision);
    let has_list = !answer.pairs.is_empty() || (needs_list && answer.events.is_empty());
    if has_list {
        let pairs = answer.pairs.iter().map(|pair| json::pair(pair, with_values)).collect::<Vec<_>>();
        message(&mut text, "list", id, &json!({ "revision": answer.revision, "items": pairs, "more": answer.more }));
    }
    for events in answer.events.chunk_by(|one, next| revision_of(one) == revision_of(next)) {
        let revision = revision_of(&events[0]);
        let is_last = events.last() == answer.events.last();
        let id = if is_last { id.map(|_| revision) } else { Some(revision) };
        let changes = events.iter().map(|event| json::change(event, with_values)).collect::<Vec<_>>();
        message(&mut text, "change", id, &json!({ "revision": revision, "changes": changes }));
    }
    let has_said_so = answer.events.last().is_some_and(|event| revision_of(event) == answer.revision);
    if let Some(revision) = id.filter(|_| !has_said_so && !has_list) {
        let is_news = revision > newest || answer.events.is_empty();
        if is_news {
            message(&mut text, "progress", id, &json!({ "revision": revision }));
        }
    }
    text
}

fn revision_of(event: &WatchEvent) -> u64 {
    event.pair.as_ref().map_or(0, |pair| pair.mod_revision)
}

fn message(text: &mut Vec<u8>, event: &str, id: Option<u64>, data: &Value) {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    text.extend_from_slice(format!("event: {event}\n{id}data: ").as_bytes());
    // Compact JSON contains no newlines, so it fits in one `data:` line.
    json::append(text, data, "\n\n");
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::GetResponse;

    use super::*;

    fn put(key: &str, mod_revision: u64) -> WatchEvent {
        let pair = GetResponse { key: key.into(), value: "v".into(), mod_revision, ..GetResponse::default() };
        WatchEvent { pair: Some(pair), ..WatchEvent::default() }
    }

    #[test]
    fn only_complete_revisions_get_an_event_id() {
        let answer = |events, revision, more| WatchResponse { revision, events, more, ..WatchResponse::default() };
        let ids = |answer: &WatchResponse| {
            let text = String::from_utf8(messages(answer, true, 1, false)).expect("text");
            let events = text.split("\n\n").filter(|event| !event.is_empty()).map(|event| {
                let field =
                    |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("-").to_owned();
                format!("{} {}", field("event: "), field("id: "))
            });
            events.collect::<Vec<_>>()
        };
        assert_eq!(ids(&answer(vec![put("a", 7), put("b", 7), put("a", 8)], 8, false)), ["change 7", "change 8"]);
        assert_eq!(ids(&answer(vec![put("a", 7), put("a", 8)], 8, true)), ["change 7", "change -"], "8 is partial");
        assert_eq!(ids(&answer(vec![put("a", 7)], 9, false)), ["change 7", "progress 9"]);
        assert_eq!(ids(&answer(vec![], 9, false)), ["progress 9"]);
        let list = String::from_utf8(messages(&answer(vec![], 9, false), true, 1, true)).expect("text");
        assert_eq!(
            list, "event: list\nid: 9\ndata: {\"revision\":9,\"items\":[],\"more\":false}\n\n",
            "there are no keys"
        );
    }
}
