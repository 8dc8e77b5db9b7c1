//! HTTP error responses in the `application/problem+json` format (RFC 9457). They include the same reason code as gRPC
//! errors, and state whether a failed write may have taken effect.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_base::types::error::RequestError;
use mokv_node::CallError;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::header::{HeaderName, HeaderValue, RETRY_AFTER};
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::text;
use crate::call::status::{BYTES_MAX, NEEDS_TLS};

/// An error response of the HTTP API.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Problem {
    status: StatusCode,
    reason: String,
    detail: String,
    /// Metadata from the gRPC error, such as the oldest available revision.
    figures: BTreeMap<String, String>,
    /// Whether a failed write was applied: `none` if it definitely was not, or `unknown` if it may have been. Omitted
    /// for reads.
    effect: Option<&'static str>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Problem {
    /// Creates an error for a request that had no effect.
    pub(super) fn new(status: StatusCode, reason: &str, detail: impl Into<String>) -> Self {
        let (reason, detail) = (reason.to_owned(), detail.into());
        Self { status, reason, detail, figures: BTreeMap::new(), effect: Some("none"), headers: Vec::new() }
    }

    /// Creates a 400 Bad Request error.
    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "INVALID", detail)
    }

    pub(super) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Replaces an authentication error's message with instructions for HTTP clients. Used when the request had no
    /// credentials.
    pub(super) fn of_stranger(mut self) -> Self {
        if self.figures.contains_key(NEEDS_TLS) {
            // Return 403 instead of 401, so that browsers do not prompt for a password and send it unencrypted.
            return Self::new(
                StatusCode::FORBIDDEN,
                "NEEDS_TLS",
                "this node accepts only TLS connections: use https://",
            );
        }
        if self.status == StatusCode::UNAUTHORIZED {
            self.detail = "authentication required: log in with curl -u USER:PASSWORD, or send the header Authorization: Bearer TOKEN".into();
        }
        self
    }

    /// Removes the `effect` field, which does not apply to read requests.
    pub(super) fn of_read(mut self) -> Self {
        self.effect = None;
        self
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status
    }

    pub(super) fn detail(&self) -> &str {
        &self.detail
    }

    pub(super) fn to_json(&self) -> Value {
        let mut body = json!({
            "title": self.status.canonical_reason(),
            "status": self.status.as_u16(),
            "reason": self.reason,
            "detail": self.detail,
        });
        if let Some(effect) = self.effect {
            body["effect"] = effect.into();
        }
        for (name, figure) in &self.figures {
            body[name] = figure.as_str().into();
        }
        body
    }

    pub(super) fn into_response(self) -> Response<Body> {
        let mut response = text(self.status, "application/problem+json", format!("{}\n", self.to_json()));
        response.headers_mut().extend(self.headers);
        response
    }
}

impl From<CallError> for Problem {
    fn from(error: CallError) -> Self {
        Status::from(error).into()
    }
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        Status::from(error).into()
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let details = status.get_error_details();
        let info = details.error_info();
        let reason = info.map_or("", |info| info.reason.as_str());
        let mut violations = details.bad_request().into_iter().flat_map(|bad| &bad.field_violations);
        let is_too_long = info.is_some_and(|info| info.metadata.contains_key(BYTES_MAX));
        let has_long_value = is_too_long && violations.any(|one| one.field.ends_with("value"));
        let http = if has_long_value { StatusCode::PAYLOAD_TOO_LARGE } else { http_status(status.code(), reason) };
        let mut problem = Self::new(http, if reason.is_empty() { "UNKNOWN" } else { reason }, status.message());
        problem.figures = info.map(|info| info.metadata.clone().into_iter().collect()).unwrap_or_default();
        if http == StatusCode::GATEWAY_TIMEOUT || http == StatusCode::INTERNAL_SERVER_ERROR {
            problem.effect = Some("unknown");
        }
        let after = details.retry_info().and_then(|info| info.retry_delay);
        if let Some(after) = after.or((http == StatusCode::SERVICE_UNAVAILABLE).then_some(Duration::ZERO)) {
            // `Retry-After` only supports whole seconds, so use at least 1.
            problem.headers.push((RETRY_AFTER, after.as_secs().max(1).into()));
        }
        problem
    }
}

fn http_status(code: Code, reason: &str) -> StatusCode {
    match (reason, code) {
        ("OUTCOME_UNKNOWN", _) => StatusCode::GATEWAY_TIMEOUT,
        ("DISK_FULL" | "QUOTA_EXCEEDED" | "PREFIX_FULL", _) => StatusCode::INSUFFICIENT_STORAGE,
        ("REQUEST_TOO_LARGE" | "ANSWER_TOO_LARGE" | "TOO_MANY_KEYS", _) => StatusCode::PAYLOAD_TOO_LARGE,
        ("COMPACTED", _) => StatusCode::GONE,
        (_, Code::InvalidArgument | Code::OutOfRange) => StatusCode::BAD_REQUEST,
        (_, Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
        (_, Code::PermissionDenied) => StatusCode::FORBIDDEN,
        (_, Code::NotFound) => StatusCode::NOT_FOUND,
        (_, Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted) => StatusCode::CONFLICT,
        (_, Code::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
        (_, Code::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
        (_, Code::DeadlineExceeded) => StatusCode::GATEWAY_TIMEOUT,
        (_, Code::Unimplemented) => StatusCode::NOT_IMPLEMENTED,
        (_, Code::Ok | Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss) => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

#[cfg(test)]
mod tests {
    use mokv_base::types::error::RequestError;
    use mokv_store::command::Rejection;
    use mokv_store::{Compacted, ViewError};

    use super::*;

    #[test]
    fn errors_map_to_http_status_and_effect() {
        let waited = Duration::from_secs(1);
        let table = [
            (RequestError::NoLeader { waited }, 503, "none", true),
            (RequestError::ReadTimeout { waited }, 503, "none", true),
            (RequestError::OutcomeUnknown { reason: "lost".into() }, 504, "unknown", false),
            (RequestError::DiskFull, 507, "none", true),
            (RequestError::QuotaExceeded { used: 2, quota: 1 }, 507, "none", false),
            (RequestError::Rejected(Rejection::LeaseNotFound), 404, "none", false),
            (RequestError::Rejected(Rejection::LeaseExists), 409, "none", false),
            (RequestError::Rejected(Rejection::NotANumber), 409, "none", false),
            (RequestError::Rejected(Rejection::TooManyLeases), 429, "none", false),
            (RequestError::Refused("why".into()), 409, "none", false),
            (RequestError::Unauthenticated("who".into()), 401, "none", false),
            (RequestError::PermissionDenied("no".into()), 403, "none", false),
        ];
        for (error, http, effect, retry) in table {
            let problem = Problem::from(Status::from(error.clone()));
            assert_eq!((problem.status.as_u16(), problem.effect), (http, Some(effect)), "{error}");
            assert_eq!(!problem.headers.is_empty(), retry, "{error}");
        }
        let gone =
            Problem::from(Status::from(CallError::View(ViewError::Compacted(Compacted { oldest: 7 })))).of_read();
        assert_eq!(gone.to_json()["oldest"], "7");
        assert_eq!((gone.status.as_u16(), gone.to_json().get("effect")), (410, None));
    }
}
