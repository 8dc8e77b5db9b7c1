//! The request headers that change what a write means (RFC 9110). Each is honoured or refused.

use mokv_proto::api::condition::Is;
use mokv_proto::api::{Condition, RequestId};
use tonic::codegen::http::StatusCode;
use tonic::codegen::http::header::{
    ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_RANGE, EXPECT, HeaderMap, HeaderName, HeaderValue, IF_MATCH,
    IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE, TRANSFER_ENCODING,
};

use super::problem::Problem;

/// Header with the request ID that makes a write safe to retry. The value consists of the three fields of `RequestId`:
/// `client_id/sequence/first_unanswered`.
const REQUEST: HeaderName = HeaderName::from_static("mokv-request");

/// Which of the headers a write honours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Honours {
    /// `Mokv-Request`, `If-Match` and `If-None-Match`, as writes of a single key do.
    Conditions,
    /// Only `Mokv-Request`.
    RequestId,
    Nothing,
}

/// Refuses a write that has a header which it would not honour.
pub(super) fn check_write(headers: &HeaderMap, honours: Honours) -> Result<(), Problem> {
    let refuse = |names: &[HeaderName], advice: &str| match names.iter().find(|name| headers.contains_key(*name)) {
        Some(name) => Err(Problem::invalid(format!("this request does not support the header {name}: {advice}"))),
        None => Ok(()),
    };
    if honours != Honours::Conditions {
        refuse(&[IF_MATCH, IF_NONE_MATCH], "it applies only to one key. Put the condition in a transaction instead")?;
    }
    if honours == Honours::Nothing {
        refuse(&[REQUEST], "use the API under /v1/")?;
    }
    // RFC 9110 lets an ETag take precedence over a date.
    for (date, etag) in [(IF_UNMODIFIED_SINCE, IF_MATCH), (IF_MODIFIED_SINCE, IF_NONE_MATCH)] {
        if !headers.contains_key(etag) {
            refuse(&[date], "keys have no modification date. Use If-Match with the key's ETag")?;
        }
    }
    refuse(&[CONTENT_RANGE, RANGE, IF_RANGE], "a value is always written whole")?;
    let other_than = |name, known: &str| joined(headers, &name).filter(|value| !value.eq_ignore_ascii_case(known));
    if let Some(coding) = other_than(CONTENT_ENCODING, "identity").or_else(|| other_than(TRANSFER_ENCODING, "chunked"))
    {
        let detail =
            format!("the encoding {coding} is not supported. To store compressed bytes as they are, omit the header");
        let refusal = Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "INVALID", detail);
        return Err(refusal.with_header(ACCEPT_ENCODING, HeaderValue::from_static("identity")));
    }
    match other_than(EXPECT, "100-continue") {
        Some(_) => Err(Problem::new(StatusCode::EXPECTATION_FAILED, "INVALID", "expect supports only 100-continue")),
        None => Ok(()),
    }
}

/// Returns all lines of a header as one list, or `None` if the header is missing.
fn joined(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let lines =
        headers.get_all(name).iter().map(|line| String::from_utf8_lossy(line.as_bytes().trim_ascii()).into_owned());
    lines.reduce(|all, line| format!("{all}, {line}"))
}

/// The parsed value of an `If-Match` or `If-None-Match` header.
#[derive(Debug, PartialEq)]
pub(super) enum Tags {
    /// The wildcard `*`, which matches any revision.
    Any,
    These(Vec<u64>),
}

impl Tags {
    pub(super) fn matches(&self, mod_revision: u64) -> bool {
        match self {
            Self::Any => true,
            Self::These(revisions) => revisions.contains(&mod_revision),
        }
    }
}

pub(super) fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Problem> {
    let Some(text) = joined(headers, name) else { return Ok(None) };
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

pub(super) fn condition(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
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

pub(super) fn request_id(headers: &HeaderMap) -> Result<Option<RequestId>, Problem> {
    let Some(text) = joined(headers, &REQUEST) else { return Ok(None) };
    let numbers = text.split('/').map(str::parse).collect::<Result<Vec<u64>, _>>();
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
        condition(&[(IF_MATCH, "\"1\""), (IF_MATCH, "\"2\"")]).expect_err("a second line");
        condition(&[(IF_NONE_MATCH, "\"1\"")]).expect_err("only valid for reads");
    }

    #[test]
    fn request_id_header_is_parsed() {
        let id = request_id(&headers(&[(REQUEST, "7/3/2")])).expect("an id").expect("an id");
        assert_eq!((id.client_id, id.sequence, id.first_unanswered), (7, 3, 2));
        request_id(&headers(&[(REQUEST, "7/3")])).expect_err("too short");
    }
}
