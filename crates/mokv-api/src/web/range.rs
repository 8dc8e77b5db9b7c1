//! Lists and deletes key ranges via `/v1/kv?prefix=P`. All pages of a listing are read at the same revision.

use mokv_proto::api::browse_request::Only;
use mokv_proto::api::{BrowseRequest, BrowseResponse, CountRequest, DeleteRangeRequest};
use serde_json::json;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response};

use super::caller::HttpCaller;
use super::headers::request_id;
use super::parameters::{Parameters, names_key, query};
use super::problem::Problem;
use super::{Web, json, kv, not_allowed, respond};

/// The query parameters accepted when listing keys.
const LIST: [&str; 12] = [
    "prefix",
    "delimiter",
    "delimiters",
    "only",
    "search",
    "match",
    "after",
    "limit",
    "values",
    "revision",
    "consistency",
    "min_revision",
];

pub(super) async fn answer(
    caller: &HttpCaller,
    web: &Web,
    head: &Parts,
    body: Body,
) -> Result<Response<Body>, Problem> {
    let text = head.uri.query().unwrap_or_default();
    if names_key(head.uri.query()) {
        // Accept a single key as a query parameter. Keys like `a/../b` cannot be sent in the path, because HTTP clients
        // normalize it.
        let known = ["key", "revision", "consistency", "min_revision", "max_staleness", "ttl", "lease", "keep_ttl"];
        let key = Parameters::parse(Some(text), &known)?.text("key")?.unwrap_or_default().to_owned();
        return kv::of_key(caller, web, key, head, body).await;
    }
    match head.method {
        Method::GET | Method::HEAD => list(caller, text).await,
        Method::DELETE => delete(caller, head).await,
        Method::PUT => Err(Problem::invalid("the key is missing: use PUT /v1/kv/KEY")),
        _ => Err(not_allowed("GET, HEAD, DELETE")),
    }
}

async fn list(caller: &HttpCaller, text: &str) -> Result<Response<Body>, Problem> {
    let parameters = Parameters::parse(Some(text), &LIST)?;
    let with_values = parameters.flag("values")?;
    let (prefix, delimiter) = (parameters.text("prefix")?.unwrap_or_default(), parameters.text("delimiter")?);
    let limit = parameters.number("limit")?;
    let delimiters = parameters.text("delimiters")?;
    let only = match parameters.text("only")? {
        None => Only::Unspecified,
        Some("folders") => Only::Folders,
        Some("keys") => Only::Keys,
        Some(other) => return Err(Problem::invalid(format!("only must be folders or keys, not {other}"))),
    };
    let browse = BrowseRequest {
        other_delimiters: delimiters.unwrap_or_default().chars().map(String::from).collect(),
        only: only.into(),
        search: parameters.text("search")?.unwrap_or_default().to_owned(),
        pattern: parameters.text("match")?.unwrap_or_default().to_owned(),
        prefix: prefix.to_owned(),
        delimiter: delimiter.unwrap_or_default().to_owned(),
        after: parameters.bytes("after").unwrap_or_default().to_vec().into(),
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
        keys_only: !with_values,
        revision: parameters.number("revision")?,
        consistency: kv::consistency(&parameters)?.into(),
        min_revision: parameters.number("min_revision")?,
    };
    let page = caller.kv().browse(browse).await?.into_inner();
    let (has_folders, text) = (delimiter.or(delimiters).is_some(), text.to_owned());
    caller.respond(move || page_to_json(page, with_values, has_folders, &text)).await
}

/// `text` is the query string that asked for the page.
fn page_to_json(page: BrowseResponse, with_values: bool, has_folders: bool, text: &str) -> json::List {
    let mut answer = json!({ "revision": page.revision });
    if has_folders {
        let folders = page.folders.iter().map(|folder| {
            let (name, prefix) = json::bytes("prefix", &folder.prefix);
            let mut shown = json!({ "keys": folder.keys, "more": folder.more });
            shown[name] = prefix;
            shown
        });
        answer["prefixes"] = folders.collect();
    }
    if !page.next.is_empty() {
        answer["next"] = next(text, &page.next, page.revision).into();
    }
    json::List::new(page.pairs, with_values, answer)
}

/// Builds the query string for the next page by replacing the `after` and `revision` parameters in `text`.
fn next(text: &str, after: &[u8], revision: u64) -> String {
    let is_kept = |part: &&str| !["after", "revision"].contains(&part.split('=').next().unwrap_or_default());
    let mut parts: Vec<String> =
        text.split('&').filter(|part| !part.is_empty()).filter(is_kept).map(str::to_owned).collect();
    let after = percent_encoding::percent_encode(after, percent_encoding::NON_ALPHANUMERIC);
    parts.push(format!("after={after}"));
    parts.push(query(&[("revision", &revision.to_string())]).trim_start_matches('?').to_owned());
    format!("?{}", parts.join("&"))
}

async fn delete(caller: &HttpCaller, head: &Parts) -> Result<Response<Body>, Problem> {
    let request_id = request_id(&head.headers)?;
    let parameters = Parameters::parse(head.uri.query(), &["prefix", "start", "end", "all", "dry_run"])?;
    let text = |name| parameters.text(name).map(|text| text.unwrap_or_default().to_owned());
    let (prefix, start, end) = (text("prefix")?, text("start")?, text("end")?);
    let all = parameters.flag("all")?;
    if prefix.is_empty() && start.is_empty() && end.is_empty() && !all {
        return Err(Problem::invalid(
            "specify the keys to delete with prefix, start or end, or use all=1 to delete every key",
        ));
    }
    if parameters.flag("dry_run")? {
        let count = caller.kv().count(CountRequest { prefix, start, end, ..CountRequest::default() }).await?;
        let count = count.into_inner();
        return Ok(respond(&json!({ "would_delete": count.count, "revision": count.revision })));
    }
    let deleted = caller.kv().delete_range(DeleteRangeRequest { prefix, start, end, all, request_id }).await?;
    Ok(respond(&json::deleted_range(&deleted.into_inner())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_page_keeps_the_query_and_pins_the_revision() {
        let query = next("prefix=a%2F&limit=2&after=a%2F1&revision=7", b"a/3\xff", 9);
        assert_eq!(query, "?prefix=a%2F&limit=2&after=a%2F3%FF&revision=9");
    }
}
