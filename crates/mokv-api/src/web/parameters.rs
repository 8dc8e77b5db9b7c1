//! Parses request paths and query strings. Values are percent-decoded exactly once and are not normalized.

use std::collections::BTreeMap;
use std::time::Duration;

use mokv_base::types::units::{millis, parse_duration};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::problem::Problem;

/// The characters to percent-encode in a query value: everything except letters, digits and `-_.~/`.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/');

/// The decoded parameters of a query string.
#[derive(Debug, Default)]
pub(super) struct Parameters(BTreeMap<String, Vec<u8>>);

impl Parameters {
    /// Parses a query string. Rejects parameters that are not in `known`, so that a typo cannot silently change the
    /// meaning of a request.
    pub(super) fn parse(query: Option<&str>, known: &[&str]) -> Result<Self, Problem> {
        let mut parameters = BTreeMap::new();
        for part in query.unwrap_or_default().split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let Some(name) = known.iter().find(|known| **known == name) else {
                let valid = if known.is_empty() {
                    "it takes none".into()
                } else {
                    format!("valid parameters are {}", known.join(", "))
                };
                return Err(Problem::invalid(format!("this endpoint has no parameter {name}; {valid}")));
            };
            // Decode `+` as a space, following the HTML form encoding.
            let value = percent_decode_str(&value.replace('+', " ")).collect();
            if parameters.insert((*name).to_owned(), value).is_some() {
                return Err(Problem::invalid(format!("the parameter {name} was given twice")));
            }
        }
        Ok(Self(parameters))
    }

    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.0.get(name).map(Vec::as_slice)
    }

    pub(super) fn text(&self, name: &str) -> Result<Option<&str>, Problem> {
        let text = self.bytes(name).map(std::str::from_utf8).transpose();
        text.map_err(|_| Problem::invalid(format!("{name} is not UTF-8")))
    }

    /// Parses a boolean parameter. `name`, `name=1` and `name=true` all mean true.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.text(name)? {
            None | Some("0" | "false") => Ok(false),
            Some("" | "1" | "true") => Ok(true),
            Some(other) => Err(Problem::invalid(format!("{name} must be 1 or 0, not {other}"))),
        }
    }

    pub(super) fn number(&self, name: &str) -> Result<u64, Problem> {
        let Some(text) = self.text(name)? else { return Ok(0) };
        text.parse().map_err(|_| Problem::invalid(format!("{name} must be a whole number, not {text}")))
    }

    /// Parses a duration such as `30s` into milliseconds. Returns 0 if the parameter is missing.
    ///
    /// The gRPC API treats 0 as "no limit", so an explicit zero is rejected.
    pub(super) fn millis(&self, name: &str) -> Result<u64, Problem> {
        let Some(text) = self.text(name)? else { return Ok(0) };
        match parse_duration(text) {
            Ok(Duration::ZERO) => Err(Problem::invalid(format!("{name} must be a duration greater than zero"))),
            Ok(duration) => Ok(millis(duration)),
            Err(error) => Err(Problem::invalid(format!("{name}: {error}"))),
        }
    }
}

/// Returns whether a query string has the parameter `key`.
pub(super) fn names_key(query: Option<&str>) -> bool {
    query.unwrap_or_default().split('&').any(|part| part.starts_with("key="))
}

/// Percent-decodes the key in a URL path. The route prefix must already have been removed.
pub(super) fn key_of_path(path: &str) -> Result<String, Problem> {
    let key = percent_decode_str(path).decode_utf8().map_err(|_| {
        Problem::invalid("the key is not UTF-8: such keys can be read and written through /v3/kv/range and /v3/kv/put")
    })?;
    Ok(key.into_owned())
}

/// Builds a percent-encoded query string, including the leading `?`.
pub(super) fn query(parameters: &[(&str, &str)]) -> String {
    let parts = parameters.iter().map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, PLAIN)));
    format!("?{}", parts.collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_once() {
        let parse = |query| Parameters::parse(Some(query), &["prefix", "limit", "values", "ttl"]);
        let parameters = parse("prefix=a%2Fb+c%2520&limit=7&values&ttl=30s").expect("parameters");
        assert_eq!(parameters.text("prefix").expect("text"), Some("a/b c%20"));
        assert_eq!(parameters.number("limit").expect("a number"), 7);
        assert_eq!(parameters.millis("ttl"), Ok(30_000));
        assert!(parameters.flag("values").expect("a switch"));
        for (bad, why) in [("prefx=a", "no parameter prefx"), ("limit=1&limit=2", "twice")] {
            let refused = parse(bad).expect_err(bad).to_json()["detail"].to_string();
            assert!(refused.contains(why), "{refused}");
        }
        parse("ttl=0s").expect("parameters").millis("ttl").expect_err("a zero TTL should be rejected");
        parse("limit=-1").expect("parameters").number("limit").expect_err("no number");
        parse("values=yes").expect("parameters").flag("values").expect_err("no switch");
    }

    #[test]
    fn query_string_round_trips() {
        let query = query(&[("prefix", "a b/&=+ü"), ("limit", "2")]);
        assert_eq!(query, "?prefix=a%20b/%26%3D%2B%C3%BC&limit=2");
        let again = Parameters::parse(Some(&query[1..]), &["prefix", "limit"]).expect("parameters");
        assert_eq!(again.text("prefix").expect("text"), Some("a b/&=+ü"));
    }

    #[test]
    fn key_in_path_is_decoded_but_not_normalized() {
        assert_eq!(key_of_path("a//b%2Fc%20/..").expect("a key"), "a//b/c /..");
        key_of_path("%FF").expect_err("no UTF-8");
    }
}
