//! Converts API requests to state machine commands, and command outcomes to API responses. This module does no I/O.
//!
//! A request with an invalid or unsupported value is rejected with an error that names the field. Several functions
//! take a `remaining` callback, which converts an expiry time to the remaining TTL.

use std::borrow::Cow;
use std::fmt::Display;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mokv_base::types::units::millis;
use mokv_node::{Consistency, Freshness, Limits, TooLong};
use mokv_proto::{api, internal};
use mokv_store::command::{self, Command, Op, RequestId};
use mokv_store::{Deadline, KeyRange, Pair, Record};
use tonic::Status;

use crate::call::status;

/// Upper limit for a key's TTL: 1,000 years. This keeps expiry times from overflowing.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(1000 * 365 * 24 * 60 * 60);

/// Valid range of absolute expiry times, in Unix milliseconds. The bounds catch a time that was given in seconds or
/// microseconds by mistake.
const ENDS_MS: Range<u64> = 100_000_000_000..100_000_000_000_000;

/// Minimum lease TTL. It leaves time for a leader election between two keep-alives.
const LEASE_TTL_MIN: Duration = Duration::from_secs(1);

/// Maximum lease TTL: one year. Clients that need a lease for longer must renew it.
const LEASE_TTL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A validation error for a request field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Invalid {
    /// Path of the invalid field within the request, such as `then[0].set.key`.
    pub(crate) field: Cow<'static, str>,
    /// Explains why the field is invalid.
    pub(crate) description: String,
    /// The limit that the field exceeds, if it is too long.
    bytes_max: Option<usize>,
}

impl Invalid {
    pub(crate) fn new(field: &'static str, description: impl Into<String>) -> Self {
        Self { field: field.into(), description: description.into(), bytes_max: None }
    }

    /// Prepends the path of the enclosing message to the field's path.
    pub(crate) fn within(self, path: impl Display) -> Self {
        let field = if self.field.is_empty() { path.to_string() } else { format!("{path}.{}", self.field) };
        Self { field: field.into(), ..self }
    }
}

impl From<Invalid> for Status {
    fn from(invalid: Invalid) -> Self {
        status::invalid_size(invalid.field, invalid.description, invalid.bytes_max)
    }
}

impl From<TooLong> for Invalid {
    fn from(too_long: TooLong) -> Self {
        Self { bytes_max: Some(too_long.bytes_max), ..Self::new(too_long.field, too_long.to_string()) }
    }
}

pub(crate) fn set(request: api::SetRequest, limits: &Limits) -> Result<Command, Invalid> {
    let id = id(request.request_id)?;
    let condition = condition(request.condition)?;
    Ok(command::with_id(id, Op::Set(internal::Set { condition, ..set_op(request, limits)? })))
}

/// Validates and converts the fields of a `Set` request that are shared by standalone writes and transactions. The
/// caller handles the request ID and the condition, which only standalone writes may have.
pub(super) fn set_op(request: api::SetRequest, limits: &Limits) -> Result<internal::Set, Invalid> {
    let deadline_ms = absolute_end(&request)?.map_or(0, Deadline::to_wire);
    let api::SetRequest { key, key_bytes, value, ttl_ms, lease_id, return_previous, keep_ttl, keep_value, .. } =
        request;
    let key = match (key.is_empty(), key_bytes.is_empty()) {
        (_, true) => check_key(&key, limits).map(|()| Bytes::from(key))?,
        (true, false) => key_bytes,
        (false, false) => return Err(Invalid::new("key_bytes", "set key or key_bytes, not both")),
    };
    limits.check_pair(key.len(), value.len())?;
    let ttl_ms = if deadline_ms > 0 { 0 } else { ttl_ms };
    check_ttl(ttl_ms)?;
    if ttl_ms > 0 && lease_id > 0 {
        return Err(Invalid::new("ttl_ms", "set ttl_ms or lease_id, not both"));
    }
    if keep_ttl && (ttl_ms > 0 || lease_id > 0) {
        return Err(Invalid::new("keep_ttl", "keeping the current TTL cannot be combined with ttl_ms or lease_id"));
    }
    if keep_value && keep_ttl {
        return Err(Invalid::new("keep_value", "setting both keep_value and keep_ttl would change nothing"));
    }
    if keep_value && !value.is_empty() {
        return Err(Invalid::new("value", "the value must be empty when keep_value is set"));
    }
    Ok(internal::Set {
        key,
        value,
        ttl_ms,
        deadline_ms,
        lease_id,
        return_previous,
        keep_ttl,
        keep_value,
        condition: None,
    })
}

fn absolute_end(request: &api::SetRequest) -> Result<Option<Deadline>, Invalid> {
    let invalid = |description| Err(Invalid::new("expires_at_ms", description));
    match request.expires_at_ms {
        0 => Ok(None),
        _ if request.lease_id > 0 || request.keep_ttl => invalid("an end cannot be combined with lease_id or keep_ttl"),
        unix_ms if ENDS_MS.contains(&unix_ms) => Ok(Some(Deadline::Absolute(unix_ms))),
        _ => invalid("the end must be a Unix time in milliseconds, such as 1800000000000"),
    }
}

pub(crate) fn delete(request: api::DeleteRequest, limits: &Limits) -> Result<Command, Invalid> {
    let id = id(request.request_id)?;
    let condition = condition(request.condition)?;
    Ok(command::with_id(id, Op::Delete(internal::Delete { condition, ..delete_op(request, limits)? })))
}

/// Validates and converts the fields of a `Delete` request that are shared by standalone deletes and transactions. The
/// caller handles the request ID and the condition, which only standalone deletes may have.
pub(super) fn delete_op(request: api::DeleteRequest, limits: &Limits) -> Result<internal::Delete, Invalid> {
    check_key(&request.key, limits)?;
    let return_previous = request.return_previous;
    Ok(internal::Delete { key: request.key.into(), condition: None, return_previous })
}

pub(crate) fn delete_range(request: api::DeleteRangeRequest, limits: &Limits) -> Result<Command, Invalid> {
    let id = id(request.request_id)?;
    Ok(command::with_id(id, Op::DeleteRange(delete_range_op(request, limits)?)))
}

/// Validates and converts a `DeleteRange` request. The caller handles the request ID, which is not allowed on
/// operations inside a transaction.
pub(super) fn delete_range_op(
    request: api::DeleteRangeRequest,
    limits: &Limits,
) -> Result<internal::DeleteRange, Invalid> {
    let api::DeleteRangeRequest { prefix, start, end, all, .. } = request;
    let bounded = !(prefix.is_empty() && start.is_empty() && end.is_empty());
    match (all, bounded) {
        (false, false) => {
            return Err(Invalid::new("all", "specify prefix, start or end, or set all=true to delete every key"));
        }
        (true, true) => {
            return Err(Invalid::new("all", "deleting all keys cannot be combined with prefix, start or end"));
        }
        _ => {}
    }
    let (start, end) = range(prefix, start, end, limits)?.to_bounds();
    Ok(internal::DeleteRange { start, end, return_previous: false })
}

pub(crate) fn increment(request: api::IncrementRequest, limits: &Limits) -> Result<Command, Invalid> {
    let api::IncrementRequest { key, delta, request_id, ttl_ms } = request;
    check_key(&key, limits)?;
    check_ttl(ttl_ms)?;
    let increment = internal::Increment { key: key.into(), delta, ttl_ms };
    Ok(command::with_id(id(request_id)?, Op::Increment(increment)))
}

pub(crate) fn grant_lease(request: api::GrantLeaseRequest) -> Result<Command, Invalid> {
    let api::GrantLeaseRequest { ttl_ms, lease_id, request_id } = request;
    let ttl = Duration::from_millis(ttl_ms);
    if !(LEASE_TTL_MIN..=LEASE_TTL_MAX).contains(&ttl) {
        let (min, max) = (LEASE_TTL_MIN.as_secs(), LEASE_TTL_MAX.as_secs() / (24 * 60 * 60));
        return Err(Invalid::new("ttl_ms", format!("the lease TTL must be between {min} s and {max} days")));
    }
    Ok(command::with_id(
        id(request_id)?,
        Op::GrantLease(internal::GrantLease { lease_id, ttl_ms, ..Default::default() }),
    ))
}

pub(crate) fn revoke_lease(request: api::RevokeLeaseRequest) -> Result<Command, Invalid> {
    let api::RevokeLeaseRequest { lease_id, request_id } = request;
    check_lease_id(lease_id)?;
    Ok(command::with_id(id(request_id)?, Op::RevokeLease(internal::RevokeLease { lease_id })))
}

pub(crate) fn freshness(consistency: i32, min_revision: u64, max_staleness_ms: u64) -> Result<Freshness, Invalid> {
    let consistency = match api::Consistency::try_from(consistency) {
        Ok(api::Consistency::Linearizable) => Consistency::Linearizable,
        Ok(api::Consistency::Lease) => Consistency::Lease,
        Ok(api::Consistency::Local) => Consistency::Local,
        Err(_) => return Err(Invalid::new("consistency", format!("unknown consistency level {consistency}"))),
    };
    let max_staleness = (max_staleness_ms > 0).then(|| Duration::from_millis(max_staleness_ms));
    Ok(Freshness { consistency, min_revision, max_staleness })
}

/// Adjusts the consistency requirements for a read at `revision`, where 0 means the latest revision.
pub(super) fn freshness_at(revision: u64, freshness: Freshness) -> Freshness {
    match freshness.consistency {
        // Make a local read wait for the requested revision. Otherwise a lagging node would report that the revision
        // does not exist.
        Consistency::Local => Freshness { min_revision: freshness.min_revision.max(revision), ..freshness },
        Consistency::Lease | Consistency::Linearizable => freshness,
    }
}

/// Converts the consistency level of a completed read to its API representation.
pub(crate) fn served(consistency: Consistency) -> api::Consistency {
    match consistency {
        Consistency::Linearizable => api::Consistency::Linearizable,
        Consistency::Lease => api::Consistency::Lease,
        Consistency::Local => api::Consistency::Local,
    }
}

/// Returns the range of keys that have `prefix` and lie in `[start, end)`. Empty arguments impose no restriction.
pub(crate) fn range(prefix: String, start: String, end: String, limits: &Limits) -> Result<KeyRange, Invalid> {
    for (field, bound) in [("prefix", &prefix), ("start", &start), ("end", &end)] {
        check_bound(field, bound, limits)?;
    }
    if !end.is_empty() && start > end {
        return Err(Invalid::new("end", "the end of the range must not sort before the start"));
    }
    let range = KeyRange::prefix(prefix).starting_at(start);
    Ok(if end.is_empty() { range } else { range.ending_before(end) })
}

pub(crate) fn check_key(key: &str, limits: &Limits) -> Result<(), Invalid> {
    if key.is_empty() {
        return Err(Invalid::new("key", "the key must not be empty"));
    }
    Ok(limits.check_pair(key.len(), 0)?)
}

/// Checks the length of a range bound. A bound may be one byte longer than a key, because clients paginate by appending
/// a NUL byte to the last key they received.
pub(super) fn check_bound(field: &'static str, bound: &str, limits: &Limits) -> Result<(), Invalid> {
    Ok(TooLong::check(field, bound.len(), limits.key_bytes_max + 1)?)
}

pub(super) fn check_lease_id(lease_id: u64) -> Result<(), Invalid> {
    match lease_id {
        0 => Err(Invalid::new("lease_id", "the lease ID must not be 0")),
        _ => Ok(()),
    }
}

fn check_ttl(ttl_ms: u64) -> Result<(), Invalid> {
    match Duration::from_millis(ttl_ms) < TTL_MAX {
        true => Ok(()),
        false => {
            Err(Invalid::new("ttl_ms", "the TTL must be less than 1000 years; omit it for a key that never expires"))
        }
    }
}

/// Validates and converts an optional request ID.
pub(crate) fn id(id: Option<api::RequestId>) -> Result<Option<RequestId>, Invalid> {
    let Some(api::RequestId { client_id, sequence, first_unanswered }) = id else { return Ok(None) };
    if client_id == 0 {
        return Err(Invalid::new("request_id.client_id", "the client ID must not be 0; call OpenSession to get one"));
    }
    if sequence == 0 {
        return Err(Invalid::new("request_id.sequence", "sequences start at 1"));
    }
    if first_unanswered == 0 || first_unanswered > sequence {
        let description = format!("must be between 1 and the request's sequence number ({sequence})");
        return Err(Invalid::new("request_id.first_unanswered", description));
    }
    Ok(Some(RequestId { client_id, sequence, first_unanswered }))
}

fn condition(condition: Option<api::Condition>) -> Result<Option<internal::Condition>, Invalid> {
    use api::condition::Is as Asked;
    use internal::condition::Is;
    let Some(condition) = condition else { return Ok(None) };
    let is = match condition.is {
        // Treat `mod_revision == 0` as "absent", because responses report revision 0 for a missing key.
        Some(Asked::Absent(true) | Asked::ModRevision(0)) => Is::Absent(true),
        Some(Asked::Present(true)) => Is::Present(true),
        Some(Asked::ModRevision(revision)) => Is::ModRevision(revision),
        Some(Asked::Absent(false)) => {
            return Err(Invalid::new(
                "condition.absent",
                "false is not allowed; use present=true to require an existing key",
            ));
        }
        Some(Asked::Present(false)) => {
            return Err(Invalid::new(
                "condition.present",
                "false is not allowed; use absent=true to require a missing key",
            ));
        }
        None => return Err(Invalid::new("condition", "the condition is empty or unsupported")),
    };
    Ok(Some(internal::Condition { is: Some(is) }))
}

/// Builds a `GetResponse` for a record that was read at `revision`.
pub(crate) fn answer(
    key: String,
    record: Record,
    revision: u64,
    remaining: &impl Fn(Deadline) -> Duration,
) -> api::GetResponse {
    api::GetResponse {
        key,
        value: record.value,
        revision,
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        lease_id: record.lease_id,
        ttl_ms: record.deadline.map_or(0, |deadline| ttl_ms(deadline, remaining)),
        expires_at_ms: record.deadline.and_then(Deadline::unix_ms).unwrap_or(0),
        ..api::GetResponse::default()
    }
}

/// Builds a `GetResponse` for a stored key-value pair that was read at `revision`. The key does not have to be UTF-8.
pub(super) fn stored_pair(pair: Pair, revision: u64, remaining: &impl Fn(Deadline) -> Duration) -> api::GetResponse {
    let (key, key_bytes) = text(pair.key);
    api::GetResponse { key_bytes, ..answer(key, pair.record, revision, remaining) }
}

/// Returns the remaining TTL in milliseconds. The result is at least 1, because 0 means that the key has no TTL.
fn ttl_ms(deadline: Deadline, remaining: &impl Fn(Deadline) -> Duration) -> u64 {
    millis(remaining(deadline)).max(1)
}

/// Converts a key-value pair from a command's outcome to a `GetResponse` at `revision`.
pub(crate) fn pair(pair: internal::Pair, revision: u64, remaining: &impl Fn(Deadline) -> Duration) -> api::GetResponse {
    let (key, key_bytes) = text(pair.key);
    let deadline = Deadline::from_wire(pair.deadline_ms);
    api::GetResponse {
        key,
        key_bytes,
        value: pair.value,
        revision,
        create_revision: pair.create_revision,
        mod_revision: pair.mod_revision,
        version: pair.version,
        lease_id: pair.lease_id,
        ttl_ms: deadline.map_or(0, |deadline| ttl_ms(deadline, remaining)),
        expires_at_ms: deadline.and_then(Deadline::unix_ms).unwrap_or(0),
        served: api::Consistency::default().into(),
        value_omitted: pair.value_omitted,
    }
}

/// Converts the previous value returned by a write. Its `revision` is left at 0, because the write's response already
/// contains the revision.
fn previous(previous: Option<internal::Pair>, remaining: &impl Fn(Deadline) -> Duration) -> Option<api::GetResponse> {
    previous.map(|before| pair(before, 0, remaining))
}

pub(super) fn set_response(
    outcome: internal::SetOutcome,
    remaining: &impl Fn(Deadline) -> Duration,
) -> api::SetResponse {
    api::SetResponse {
        ok: !outcome.unmet,
        revision: outcome.revision,
        create_revision: outcome.create_revision,
        version: outcome.version,
        mod_revision: outcome.mod_revision,
        previous: previous(outcome.previous, remaining),
    }
}

pub(super) fn delete_response(
    outcome: internal::DeleteOutcome,
    remaining: &impl Fn(Deadline) -> Duration,
) -> api::DeleteResponse {
    api::DeleteResponse {
        ok: !outcome.unmet,
        existed: outcome.existed,
        revision: outcome.revision,
        previous: previous(outcome.previous, remaining),
        mod_revision: outcome.mod_revision,
    }
}

pub(super) fn delete_range_response(outcome: internal::DeleteRangeOutcome) -> api::DeleteRangeResponse {
    api::DeleteRangeResponse { deleted: outcome.deleted, revision: outcome.revision }
}

pub(super) fn increment_response(outcome: internal::IncrementOutcome) -> api::IncrementResponse {
    let internal::IncrementOutcome { value, revision, create_revision, version } = outcome;
    api::IncrementResponse { value, revision, create_revision, version }
}

/// Returns `(key, empty)` if the key is valid UTF-8, and `("", key)` otherwise. Non-UTF-8 keys can only be written
/// through the etcd API.
pub(crate) fn text(key: bytes::Bytes) -> (String, bytes::Bytes) {
    match String::from_utf8(key.into()) {
        Ok(text) => (text, bytes::Bytes::new()),
        Err(binary) => (String::new(), binary.into_bytes().into()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn limits() -> Limits {
        Limits { key_bytes_max: 4, value_bytes_max: 8, ..Limits::default() }
    }

    fn set_request() -> api::SetRequest {
        api::SetRequest { key: "k".into(), value: "v".into(), ..Default::default() }
    }

    fn condition_is(is: Option<api::condition::Is>) -> Option<api::Condition> {
        Some(api::Condition { is })
    }

    #[track_caller]
    fn assert_fields<R: std::fmt::Debug + Clone>(
        check: impl Fn(R) -> Result<Command, Invalid>,
        table: impl IntoIterator<Item = (R, &'static str)>,
    ) {
        for (request, field) in table {
            let refused = check(request.clone()).err().map(|invalid| invalid.field).unwrap_or_default();
            assert_eq!(refused, field, "{request:?}");
        }
    }

    /// Each case pairs a request with the field that should be rejected. An empty field name means that the request is
    /// valid.
    #[test]
    fn sets_are_checked() {
        use api::condition::Is;
        let thousand_years = TTL_MAX.as_millis() as u64;
        let with = |condition| api::SetRequest { condition: condition_is(condition), ..set_request() };
        assert_fields(
            |request| set(request, &limits()),
            [
                (set_request(), ""),
                (api::SetRequest { key: String::new(), ..set_request() }, "key"),
                (api::SetRequest { key: "öö".into(), ..set_request() }, ""),
                (api::SetRequest { key_bytes: "k".into(), ..set_request() }, "key_bytes"),
                (api::SetRequest { key_bytes: vec![0xff; 4].into(), ..Default::default() }, ""),
                (api::SetRequest { key_bytes: vec![0xff; 5].into(), ..Default::default() }, "key"),
                (api::SetRequest { key: "öök".into(), ..set_request() }, "key"),
                (api::SetRequest { value: vec![0; 8].into(), ..set_request() }, ""),
                (api::SetRequest { value: vec![0; 9].into(), ..set_request() }, "value"),
                (api::SetRequest { ttl_ms: 1, ..set_request() }, ""),
                (api::SetRequest { ttl_ms: thousand_years - 1, ..set_request() }, ""),
                (api::SetRequest { ttl_ms: thousand_years, ..set_request() }, "ttl_ms"),
                (api::SetRequest { ttl_ms: u64::MAX, ..set_request() }, "ttl_ms"),
                (api::SetRequest { lease_id: 7, ..set_request() }, ""),
                (api::SetRequest { lease_id: 7, ttl_ms: 1, ..set_request() }, "ttl_ms"),
                (api::SetRequest { keep_ttl: true, ..set_request() }, ""),
                (api::SetRequest { keep_ttl: true, ttl_ms: 1, ..set_request() }, "keep_ttl"),
                (api::SetRequest { keep_ttl: true, lease_id: 1, ..set_request() }, "keep_ttl"),
                (api::SetRequest { keep_value: true, ..set_request() }, "value"),
                (api::SetRequest { keep_value: true, value: Bytes::new(), ..set_request() }, ""),
                (api::SetRequest { keep_value: true, value: Bytes::new(), ttl_ms: 5, ..set_request() }, ""),
                (
                    api::SetRequest { keep_value: true, value: Bytes::new(), keep_ttl: true, ..set_request() },
                    "keep_value",
                ),
                (with(None), "condition"),
                (with(Some(Is::Absent(true))), ""),
                (with(Some(Is::Absent(false))), "condition.absent"),
                (with(Some(Is::Present(true))), ""),
                (with(Some(Is::Present(false))), "condition.present"),
                (with(Some(Is::ModRevision(3))), ""),
            ],
        );
    }

    #[test]
    fn set_conversion_keeps_all_fields() {
        let id = RequestId { client_id: 1, sequence: 3, first_unanswered: 2 };
        let request = api::SetRequest {
            request_id: Some(api::RequestId { client_id: 1, sequence: 3, first_unanswered: 2 }),
            ttl_ms: 5,
            condition: condition_is(Some(api::condition::Is::ModRevision(9))),
            return_previous: true,
            ..set_request()
        };
        let op = internal::Set {
            key: "k".into(),
            value: "v".into(),
            ttl_ms: 5,
            lease_id: 0,
            condition: Some(internal::Condition { is: Some(internal::condition::Is::ModRevision(9)) }),
            return_previous: true,
            keep_ttl: false,
            keep_value: false,
            deadline_ms: 0,
        };
        assert_eq!(set(request, &limits()), Ok(command::with_id(Some(id), Op::Set(op))));

        let request = api::SetRequest { lease_id: 4, ..set_request() };
        let op = internal::Set { key: "k".into(), value: "v".into(), lease_id: 4, ..Default::default() };
        assert_eq!(set(request, &limits()), Ok(command::of(Op::Set(op))));
        for (keep_ttl, keep_value) in [(true, false), (false, true)] {
            let request = api::SetRequest { keep_ttl, keep_value, value: Bytes::new(), ..set_request() };
            let op = internal::Set { key: "k".into(), keep_ttl, keep_value, ..Default::default() };
            assert_eq!(set(request, &limits()), Ok(command::of(Op::Set(op))));
        }
    }

    /// A condition of `mod_revision == 0` means "absent", because responses report revision 0 for a missing key.
    #[test]
    fn mod_revision_0_means_absent() {
        use internal::condition::Is;
        let asked = |is| condition(condition_is(Some(is))).expect("valid").and_then(|condition| condition.is);
        assert_eq!(asked(api::condition::Is::ModRevision(0)), Some(Is::Absent(true)));
        assert_eq!(asked(api::condition::Is::ModRevision(1)), Some(Is::ModRevision(1)));
        assert_eq!(asked(api::condition::Is::Absent(true)), Some(Is::Absent(true)));
        assert_eq!(asked(api::condition::Is::Present(true)), Some(Is::Present(true)));
    }

    #[test]
    fn deletes_are_checked() {
        let request = || api::DeleteRequest { key: "k".into(), ..Default::default() };
        assert_fields(
            |request| delete(request, &limits()),
            [
                (request(), ""),
                (api::DeleteRequest { key: String::new(), ..request() }, "key"),
                (api::DeleteRequest { key: "kkkkk".into(), ..request() }, "key"),
                (api::DeleteRequest { condition: condition_is(None), ..request() }, "condition"),
                (
                    api::DeleteRequest { request_id: Some(api::RequestId::default()), ..request() },
                    "request_id.client_id",
                ),
            ],
        );
        let condition = condition_is(Some(api::condition::Is::Present(true)));
        let command = delete(api::DeleteRequest { condition, return_previous: true, ..request() }, &limits());
        let condition = Some(internal::Condition { is: Some(internal::condition::Is::Present(true)) });
        let op = internal::Delete { key: "k".into(), condition, return_previous: true };
        assert_eq!(command, Ok(command::of(Op::Delete(op))));
    }

    #[test]
    fn range_deletes_are_checked() {
        let request = |prefix: &str, start: &str, end: &str, all| api::DeleteRangeRequest {
            prefix: prefix.into(),
            start: start.into(),
            end: end.into(),
            request_id: None,
            all,
        };
        assert_fields(
            |request| delete_range(request, &limits()),
            [
                (request("a", "", "", false), ""),
                (request("", "a", "", false), ""),
                (request("", "", "a", false), ""),
                (request("", "", "", true), ""),
                (request("", "", "", false), "all"),
                (request("a", "", "", true), "all"),
                (request("", "b", "a", false), "end"),
                (request("", "a", "a", false), ""),
                (request("aaaaa", "", "", false), ""),
                (request("aaaaaa", "", "", false), "prefix"),
                (request("", "aaaaaa", "", false), "start"),
                (request("", "", "aaaaaa", false), "end"),
            ],
        );
        for (request, start, end) in [
            (request("a", "", "", false), "a", "b"),
            (request("a", "ab", "ac", false), "ab", "ac"),
            (request("", "b", "", false), "b", ""),
            (request("", "", "", true), "", ""),
        ] {
            let op = internal::DeleteRange {
                start: start.to_owned().into(),
                end: end.to_owned().into(),
                ..Default::default()
            };
            assert_eq!(delete_range(request, &limits()), Ok(command::of(Op::DeleteRange(op))));
        }
    }

    #[test]
    fn increments_are_checked() {
        let request = || api::IncrementRequest { key: "k".into(), delta: -2, ttl_ms: 3, request_id: None };
        assert_fields(
            |request| increment(request, &limits()),
            [
                (request(), ""),
                (api::IncrementRequest { key: String::new(), ..request() }, "key"),
                (api::IncrementRequest { ttl_ms: u64::MAX, ..request() }, "ttl_ms"),
            ],
        );
        let op = internal::Increment { key: "k".into(), delta: -2, ttl_ms: 3 };
        assert_eq!(increment(request(), &limits()), Ok(command::of(Op::Increment(op))));
    }

    #[test]
    fn leases_are_checked() {
        let grant = |ttl_ms| api::GrantLeaseRequest { ttl_ms, ..Default::default() };
        let year = 365 * 24 * 60 * 60 * 1000;
        assert_fields(
            grant_lease,
            [
                (grant(999), "ttl_ms"),
                (grant(1000), ""),
                (grant(year), ""),
                (grant(year + 1), "ttl_ms"),
                (grant(0), "ttl_ms"),
            ],
        );
        let revoke = |lease_id| api::RevokeLeaseRequest { lease_id, request_id: None };
        assert_fields(revoke_lease, [(revoke(0), "lease_id"), (revoke(1), "")]);
    }

    #[test]
    fn request_ids_are_checked() {
        for ((client_id, sequence, first_unanswered), field) in [
            ((1, 1, 1), ""),
            ((1, 5, 2), ""),
            ((0, 1, 1), "request_id.client_id"),
            ((1, 0, 0), "request_id.sequence"),
            ((1, 1, 0), "request_id.first_unanswered"),
            ((1, 1, 2), "request_id.first_unanswered"),
        ] {
            let refused = id(Some(api::RequestId { client_id, sequence, first_unanswered }));
            assert_eq!(refused.err().map(|invalid| invalid.field).unwrap_or_default(), field);
        }
        assert_eq!(id(None), Ok(None));
    }

    #[test]
    fn consistency_options_are_converted() {
        let expected = |consistency, max_staleness| Freshness { consistency, min_revision: 5, max_staleness };
        assert_eq!(freshness(0, 5, 0), Ok(expected(Consistency::Linearizable, None)));
        assert_eq!(freshness(1, 5, 250), Ok(expected(Consistency::Local, Some(Duration::from_millis(250)))));
        assert_eq!(freshness(2, 5, 0), Ok(expected(Consistency::Lease, None)));
        assert_eq!(freshness(3, 0, 0).expect_err("unknown").field, "consistency");
        let local = expected(Consistency::Local, None);
        assert_eq!(freshness_at(9, local), Freshness { min_revision: 9, ..local }, "should wait for revision 9");
        assert_eq!(freshness_at(4, local), local);
        let linearizable = expected(Consistency::Linearizable, None);
        assert_eq!(freshness_at(9, linearizable), linearizable);
        for consistency in [Consistency::Linearizable, Consistency::Local] {
            let asked = freshness(served(consistency).into(), 0, 0).expect("known");
            assert_eq!(asked.consistency, consistency);
        }
    }

    #[test]
    fn an_absolute_end_is_in_milliseconds_and_excludes_a_lease() {
        let until = |expires_at_ms| api::SetRequest { expires_at_ms, ..set_request() };
        let end_ms = 1_800_000_000_000;
        let converted = set_op(api::SetRequest { ttl_ms: u64::MAX, ..until(end_ms) }, &limits()).expect("a valid end");
        assert_eq!(Deadline::from_wire(converted.deadline_ms), Some(Deadline::Absolute(end_ms)));
        for request in [
            until(end_ms / 1000),
            until(end_ms * 1000),
            api::SetRequest { lease_id: 1, ..until(end_ms) },
            api::SetRequest { keep_ttl: true, ..until(end_ms) },
        ] {
            assert_eq!(set_op(request, &limits()).expect_err("an invalid end").field, "expires_at_ms");
        }
    }

    #[test]
    fn outcome_conversion_keeps_all_fields() {
        let time = |deadline: Deadline| Duration::from_millis(deadline.to_wire() - 1000);
        let before = internal::Pair {
            key: "k".into(),
            value: "v".into(),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            lease_id: 4,
            deadline_ms: 1500,
            value_omitted: false,
        };
        let previous = Some(api::GetResponse {
            key: "k".into(),
            value: "v".into(),
            revision: 0,
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            lease_id: 4,
            ttl_ms: 500,
            ..Default::default()
        });
        let outcome = internal::SetOutcome {
            revision: 9,
            create_revision: 1,
            version: 4,
            unmet: false,
            mod_revision: 8,
            previous: Some(before.clone()),
        };
        let response = api::SetResponse {
            ok: true,
            revision: 9,
            create_revision: 1,
            version: 4,
            mod_revision: 8,
            previous: previous.clone(),
        };
        assert_eq!(set_response(outcome.clone(), &time), response);
        let unmet = set_response(internal::SetOutcome { unmet: true, ..outcome }, &time);
        assert!(!unmet.ok);

        let outcome = internal::DeleteOutcome {
            existed: true,
            revision: 9,
            unmet: false,
            mod_revision: 8,
            previous: Some(before.clone()),
        };
        let response = api::DeleteResponse { ok: true, existed: true, revision: 9, previous, mod_revision: 8 };
        assert_eq!(delete_response(outcome.clone(), &time), response);
        assert!(!delete_response(internal::DeleteOutcome { unmet: true, ..outcome }, &time).ok);

        // An expired TTL is reported as 1 ms, because 0 means that the key has no TTL.
        let over = internal::Pair { deadline_ms: 1000, ..before.clone() };
        assert_eq!(pair(over, 7, &time).ttl_ms, 1);
        let none = internal::Pair { deadline_ms: 0, ..before };
        let answered = pair(none, 7, &time);
        assert_eq!((answered.ttl_ms, answered.revision), (0, 7));
    }
}
