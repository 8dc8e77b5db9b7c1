//! Rate-limits warnings about non-gossip traffic on the gossip port.
//!
//! Health checks, port scanners and misconfigured clients tend to reconnect repeatedly. Each source IP address is
//! therefore logged at most once a minute, with a count of its connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between two warnings about the same IP address.
const INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of source IP addresses to track. The table is cleared when it overflows.
const SOURCES_MAX: usize = 1024;

/// Tracks the IP addresses that recently triggered a warning by sending invalid data.
#[derive(Debug, Default)]
pub(super) struct Strangers(BTreeMap<IpAddr, Reported>);

#[derive(Debug)]
struct Reported {
    at: Instant,
    since: u64,
}

impl Strangers {
    /// Records an invalid connection from an IP address. If a warning is due, returns the number of invalid connections
    /// from that address since the previous warning.
    pub(super) fn came(&mut self, from: IpAddr, now: Instant) -> Option<u64> {
        if self.0.len() >= SOURCES_MAX && !self.0.contains_key(&from) {
            self.0.clear();
        }
        match self.0.get_mut(&from) {
            Some(reported) if now.duration_since(reported.at) < INTERVAL => {
                reported.since += 1;
                None
            }
            reported => {
                let before = reported.map_or(0, |reported| reported.since);
                self.0.insert(from, Reported { at: now, since: 0 });
                Some(before + 1)
            }
        }
    }
}

/// Returns a hint for the error message if the first bytes of a connection look like HTTP or TLS. Returns an empty
/// string for anything else.
pub(super) fn likely_cause(first: &[u8]) -> &'static str {
    const METHODS: [&[u8]; 7] = [b"GET ", b"HEAD", b"POST", b"PUT ", b"OPTI", b"CONN", b"PRI "];
    if METHODS.iter().any(|method| first.starts_with(method)) {
        ". This looks like HTTP. Point health checks, proxies and clients at the gRPC or metrics port instead"
    } else if first.starts_with(&[0x16, 3]) {
        ". This looks like a TLS handshake, but the gossip port does not use TLS"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn each_source_is_reported_once_a_minute() {
        let (mut strangers, began) = (Strangers::default(), Instant::now());
        let [probe, other] = [1, 2].map(|last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last)));
        let reports: Vec<_> =
            (0..120).filter_map(|second| strangers.came(probe, began + Duration::from_secs(second))).collect();
        assert_eq!(reports, [1, 60]);
        assert_eq!(strangers.came(other, began), Some(1));
        for n in 0..2 * SOURCES_MAX as u32 {
            strangers.came(Ipv4Addr::from(n).into(), began);
        }
        assert!(strangers.0.len() <= SOURCES_MAX);
    }

    #[test]
    fn http_and_tls_are_detected_from_first_bytes() {
        assert!(likely_cause(b"GET / HTTP/1.1").contains("HTTP") && likely_cause(b"PRI * HTTP/2.0").contains("HTTP"));
        assert!(likely_cause(&[0x16, 3, 1, 2]).contains("TLS"));
        assert_eq!(likely_cause(&[7]), "");
    }
}
