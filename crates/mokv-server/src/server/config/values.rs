//! Parses the text of single settings.

use std::net::IpAddr;
use std::time::Duration;

use mokv_base::types::units;
use tonic::codegen::http::Uri;

use super::layer;

/// Upper limit for `max-request-bytes`. The Rust client (`mokv-client`) cannot send or receive larger messages.
pub(super) const MAX_REQUEST_BYTES_MAX: u64 = 8 << 20;

/// Maximum length of a node name. The limit comes from Serf.
pub(in crate::server) const NODE_NAME_CHARS_MAX: usize = 128;
/// Upper limit for settings that specify a number of nodes. A larger value is almost certainly a mistake.
const NODES_MAX: usize = 64;

/// Upper limit for `max-txn-ops`. Applying a transaction of this size blocks the store for several milliseconds.
pub(super) const TXN_OPERATIONS_MAX: usize = 10_000;

/// Maximum length of a zone's name, as for the value of a Kubernetes label.
const ZONE_CHARS_MAX: usize = 63;

pub(super) fn leases_all_reads(text: &str, read_lease: Duration) -> Result<bool, String> {
    match text {
        "requested" => Ok(false),
        "all" if read_lease.is_zero() => Err("there is no read lease: also set read-lease, for example to 20ms".into()),
        "all" => Ok(true),
        _ => Err(format!("{text:?} is not valid: expected requested or all")),
    }
}

pub(super) fn zone(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    match text.len() <= ZONE_CHARS_MAX && text.chars().all(is_allowed) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "{text:?} is not a valid zone: expected up to {ZONE_CHARS_MAX} letters, digits, dashes, underscores or dots"
        )),
    }
}

/// Parses a comma-separated list of web origins, such as `https://mokv.example.com`. An origin must not have a path.
pub(super) fn origins(text: &str) -> Result<Vec<String>, String> {
    let check = |origin: &str| {
        let uri = origin.parse::<Uri>().ok().filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
        match uri.filter(|uri| uri.host().is_some() && uri.path() == "/" && uri.query().is_none()) {
            Some(_) => Ok(origin.trim_end_matches('/').to_owned()),
            None => Err(format!(
                "{origin:?} is not a valid origin: expected a URL without a path, such as https://mokv.example.com"
            )),
        }
    };
    text.split(',').map(str::trim).filter(|origin| !origin.is_empty()).map(check).collect()
}

pub(super) fn txn_operations(text: &str) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| (1..=TXN_OPERATIONS_MAX).contains(number));
    number.ok_or_else(|| format!("{text:?} is not a valid number of operations: expected 1 to {TXN_OPERATIONS_MAX}"))
}

/// Parses a node count between `min` and `NODES_MAX`.
pub(super) fn count(text: &str, min: usize) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| (min..=NODES_MAX).contains(number));
    number.ok_or_else(|| format!("{text:?} is not a valid number of nodes: expected {min} to {NODES_MAX}"))
}

pub(super) fn size_within(text: &str, min: u64, max: u64) -> Result<u64, String> {
    let bytes = units::parse_size(text)?;
    let fits = (min..=max).contains(&bytes);
    if fits { Ok(bytes) } else { Err(format!("{text} is out of range: expected {min} to {max} bytes")) }
}

pub(super) fn master_names(text: &str) -> Result<Vec<String>, String> {
    let names = layer::split_list(text).map(units::parse_word).collect::<Result<Vec<_>, _>>()?;
    if names.is_empty() { Err("expected at least one name, such as mymaster".into()) } else { Ok(names) }
}

pub(in crate::server) fn is_wildcard(host: &str) -> bool {
    host.is_empty() || host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified())
}

/// Validates a node name.
///
/// # Errors
///
/// Returns an error if the name is empty, is too long or contains invalid characters.
pub fn parse_node_name(name: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    match (1..=NODE_NAME_CHARS_MAX).contains(&name.len()) && name.chars().all(allowed) {
        true => Ok(name.to_owned()),
        false => Err(format!(
            "{name:?} is not a valid node name: use 1 to {NODE_NAME_CHARS_MAX} characters from A-Z a-z 0-9 . _ -"
        )),
    }
}
