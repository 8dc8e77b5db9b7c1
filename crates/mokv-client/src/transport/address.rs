//! Parses connection strings and configures gRPC endpoints.

use std::time::Duration;

use mokv_proto::duration::parse_duration;
use tonic::transport::{Endpoint, Uri};

use crate::error::Error;

/// Timeout for connecting to a node. When it expires, the client tries the next node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum HTTP/2 frame size in bytes. Large enough to hold the responses to a full batch of operations.
const FRAME_BYTES: u32 = 256 << 10;
/// Interval between HTTP/2 keepalive pings while requests are pending. With a shorter interval, a gRPC proxy might
/// treat the pings as abuse.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Keepalive interval to fall back to after a server has closed a connection because of too many pings.
const RARE_PING_INTERVAL: Duration = Duration::from_secs(300);
/// The connection is closed if a keepalive ping is not acknowledged within this timeout.
const PING_TIMEOUT: Duration = Duration::from_secs(5);

/// A parsed connection string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) addresses: Vec<String>,
    /// If `true`, the client uses only the configured addresses and does not discover other nodes.
    pub(crate) is_single: bool,
    pub(crate) timeout: Option<Duration>,
}

impl Target {
    /// Parses a connection string of the form `[mokv://]host:port[,host:port...][/][?option=value[&option=value...]]`.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let (list, options) = text.split_once('?').unwrap_or((text, ""));
        let list = list.strip_prefix("mokv://").unwrap_or(list).trim_end_matches('/');
        let mut target = Self { addresses: Vec::new(), is_single: false, timeout: None };
        for address in list.split(',').map(str::trim) {
            endpoint(address)?;
            target.addresses.push(address.to_owned());
        }
        for option in options.split('&').filter(|option| !option.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            match (name, value) {
                ("routing", "all") => target.is_single = false,
                ("routing", "single") => target.is_single = true,
                ("timeout", value) => target.timeout = Some(parse_timeout(value)?),
                ("routing", _) => {
                    return Err(Error::Invalid(format!("invalid option routing={value}: expected `all` or `single`")));
                }
                _ => {
                    return Err(Error::Invalid(format!(
                        "unknown connection option {name:?}: expected `routing` or `timeout`"
                    )));
                }
            }
        }
        Ok(target)
    }
}

/// Validates a `host:port` address and returns a gRPC endpoint for it.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, Error> {
    let wrong = || {
        Error::Invalid(format!(
            "invalid endpoint {address:?}: expected host:port, such as 127.0.0.1:8400 or [::1]:8400"
        ))
    };
    let uri: Uri = format!("http://{address}").parse().map_err(|_| wrong())?;
    let is_bare = uri.path() == "/" && uri.query().is_none() && !address.contains('@') && !address.ends_with('/');
    if !is_bare || uri.port_u16().is_none_or(|port| port == 0) || uri.host().is_none_or(str::is_empty) {
        return Err(wrong());
    }
    Ok(Endpoint::from(uri)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .max_frame_size(FRAME_BYTES)
        .tcp_nodelay(true))
}

/// Increases the endpoint's keepalive interval, for servers that reject frequent pings.
pub(crate) fn with_rare_pings(endpoint: Endpoint) -> Endpoint {
    endpoint.http2_keep_alive_interval(RARE_PING_INTERVAL)
}

fn parse_timeout(text: &str) -> Result<Duration, Error> {
    let wrong = |reason: &str| Error::Invalid(format!("invalid option timeout={text}: {reason}"));
    match parse_duration(text).map_err(|reason| wrong(&reason))? {
        Duration::ZERO => Err(wrong("the timeout must be greater than 0")),
        timeout => Ok(timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_host_and_port() {
        let good = ["127.0.0.1:8400", "mokv://a:1,b:2", "a:1, b:2", "[::1]:8400", "mokv://a:1/", "a:1/?routing=all"];
        for text in good {
            Target::parse(text).expect(text);
        }
        let bad = [
            "",
            "a",
            "a:",
            "a:0",
            "a:99999",
            ":1",
            "a:1,",
            "http://a:1",
            "a:1/x",
            "u@a:1",
            "a:1,b:2/,c:3",
            "?timeout=1s",
        ];
        for text in bad {
            let error = Target::parse(text).expect_err(text);
            assert!(matches!(&error, Error::Invalid(reason) if reason.contains("host:port")), "{text}: {error}");
        }
    }

    #[test]
    fn options_follow_a_question_mark() {
        let target = Target::parse("mokv://a:1,b:2?routing=single&timeout=1500ms").expect("a target");
        let addresses = vec!["a:1".to_owned(), "b:2".to_owned()];
        assert_eq!(target, Target { addresses, is_single: true, timeout: Some(Duration::from_millis(1500)) });
        for (text, millis) in [("2m", 120_000), ("1.5s", 1500), ("5", 5000), ("1h", 3_600_000)] {
            let target = Target::parse(&format!("a:1?timeout={text}")).expect(text);
            assert_eq!(target.timeout, Some(Duration::from_millis(millis)));
        }
        let bad =
            ["routing=none", "routing", "timeout=s", "timeout=0s", "timeout", "x=1", "timeout=99999999999999999999s"];
        for option in bad {
            assert!(matches!(Target::parse(&format!("a:1?{option}")), Err(Error::Invalid(_))), "{option}");
        }
    }
}
