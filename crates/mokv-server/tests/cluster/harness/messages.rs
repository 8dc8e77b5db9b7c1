//! Builds requests, and takes errors and metrics pages apart. The unit tests in `src/rpc/tests` include this file too.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_api::DOMAIN;
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::{self, PipelineOperation};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

pub(crate) fn get(key: &str) -> api::GetRequest {
    api::GetRequest { key: key.into(), ..Default::default() }
}

pub(crate) fn set(key: &str, value: impl Into<Bytes>) -> api::SetRequest {
    api::SetRequest { key: key.into(), value: value.into(), request_id: None, ..Default::default() }
}

pub(crate) fn delete(key: &str) -> api::DeleteRequest {
    api::DeleteRequest { key: key.into(), request_id: None, ..Default::default() }
}

pub(crate) fn of(operation: Operation) -> PipelineOperation {
    PipelineOperation { operation: Some(operation), ..Default::default() }
}

/// Asserts that `result` is a mökv error, and returns its code, reason and details.
#[track_caller]
pub(crate) fn reason<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String, ErrorDetails) {
    let status = result.expect_err("an error");
    let details = status.get_error_details();
    let info = details.error_info().unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"));
    assert_eq!(info.domain, DOMAIN);
    (status.code(), info.reason.clone(), details)
}

/// Asserts that the request was rejected because `field` is invalid.
#[track_caller]
pub(crate) fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Status>, field: &str) {
    let (code, reason, details) = reason(result);
    assert_eq!((code, reason.as_str()), (Code::InvalidArgument, "INVALID"));
    let violations = &details.bad_request().expect("BadRequest").field_violations;
    assert_eq!(violations.iter().map(|violation| violation.field.as_str()).collect::<Vec<_>>(), [field]);
}

/// Validates and parses a metrics page. Returns the samples, keyed by metric name and labels.
pub(crate) fn samples(page: &str) -> BTreeMap<String, f64> {
    let mut samples = BTreeMap::new();
    let mut family = "";
    for line in page.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            family = help.split_once(' ').expect("a name and its help").0;
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            assert_eq!(kind.split_once(' ').expect("a name and its kind").0, family);
        } else {
            let (series, value) = line.rsplit_once(' ').expect("a series and its value");
            assert!(series.starts_with(family), "{line} is not of {family}");
            let earlier = samples.insert(series.to_owned(), value.parse().expect("a number"));
            assert_eq!(earlier, None, "{series} appears twice");
        }
    }
    samples
}
