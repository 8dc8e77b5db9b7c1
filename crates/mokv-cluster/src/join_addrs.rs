//! Resolves the addresses used to join gossip, and schedules retries.
//!
//! Host names are resolved on every attempt and all of their IPs are used. Results are never cached, because DNS
//! records change as pods restart or a headless service gains endpoints.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_base::types::backoff::Backoff;
use tokio::time::timeout;

/// Timeout for a DNS lookup. A lookup that times out is retried on the next join attempt.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Initial backoff after a failed join attempt. Doubles after each failure, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// Maximum backoff between join attempts. It is short so that new nodes are found soon after their DNS records appear.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// A function that resolves a `host:port` string, like [`tokio::net::lookup_host`].
pub type DnsLookup = dyn Fn(String) -> Found + Send + Sync;

/// Future returned by a DNS lookup.
pub type Found = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Resolves `address` using the operating system's resolver.
pub fn system_lookup(address: String) -> Found {
    Box::pin(async move { Ok(tokio::net::lookup_host(address).await?.collect()) })
}

/// The result of resolving the configured join addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolved {
    /// The resolved addresses in configuration order, without duplicates or this node's own addresses.
    pub addresses: Vec<SocketAddr>,
    /// Whether any join address resolved to this node.
    pub has_itself: bool,
    /// One error message for each address that could not be resolved.
    pub problems: Vec<String>,
}

impl Resolved {
    /// Returns `true` if the list of join addresses is empty or refers only to this node.
    pub fn is_alone(&self) -> bool {
        self.addresses.is_empty() && self.problems.is_empty()
    }
}

/// Resolves all `host:port` addresses concurrently, excluding results for which `is_own` returns `true`.
pub async fn resolve(addresses: &[String], is_own: impl Fn(&SocketAddr) -> bool, lookup: &DnsLookup) -> Resolved {
    let lookups = addresses.iter().map(|address| async move {
        let found = timeout(LOOKUP_TIMEOUT, lookup(address.clone())).await;
        found.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "no answer from the name server")))
    });
    let found = join_all(lookups).await;
    let (mut resolved, mut seen) = (Resolved::default(), BTreeSet::new());
    for (address, found) in addresses.iter().zip(found) {
        match found {
            Ok(found) if found.is_empty() => {
                resolved.problems.push(format!("{address} did not resolve to any address"))
            }
            Err(error) => resolved.problems.push(format!("{address}: {error}")),
            Ok(found) => {
                for one in found.into_iter().filter(|one| seen.insert(*one)) {
                    if is_own(&one) {
                        resolved.has_itself = true;
                    } else {
                        resolved.addresses.push(one);
                    }
                }
            }
        }
    }
    resolved
}

/// Returns whether `address` refers to this node, given its listen and advertised addresses.
pub fn is_own(address: &SocketAddr, listening: &SocketAddr, advertised: &SocketAddr) -> bool {
    let is_here = listening.ip().is_unspecified() && address.ip().is_loopback() && address.port() == listening.port();
    address == listening || address == advertised || is_here
}

/// Retry state for joining gossip. Provides exponential backoff and suppresses repeated log messages.
#[derive(Debug, Default)]
pub struct Tries {
    /// The current backoff, or `None` if no attempt has failed since the last success.
    backoff: Option<Backoff>,
    last_problem: Option<String>,
}

impl Tries {
    /// Records a failed attempt and returns the delay before the next one. Also returns `problem` for logging if it
    /// differs from the previous error.
    pub fn failed(&mut self, problem: String) -> (Duration, Option<String>) {
        let pause = self.backoff.get_or_insert(Backoff::new(PAUSE_MIN, PAUSE_MAX)).pause();
        let is_news = self.last_problem.as_ref() != Some(&problem);
        self.last_problem = Some(problem.clone());
        (pause, is_news.then_some(problem))
    }

    /// Records a successful attempt. Returns `true` if the previous attempt had failed.
    pub fn worked(&mut self) -> bool {
        let is_news = self.backoff.is_some();
        *self = Self::default();
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().expect(text)
    }

    fn lookup(address: String) -> Found {
        let found = match address.as_str() {
            "pool:1" => Ok(vec![addr("10.0.0.1:1"), addr("10.0.0.2:1"), addr("[fd00::1]:1")]),
            "one:1" => Ok(vec![addr("10.0.0.2:1")]),
            "me:1" => Ok(vec![addr("10.0.0.3:1")]),
            "nobody:1" => Ok(vec![]),
            "silent:1" => return Box::pin(std::future::pending()),
            _ => Err(io::Error::other("unknown host")),
        };
        Box::pin(std::future::ready(found))
    }

    async fn resolved(addresses: &[&str]) -> Resolved {
        let addresses: Vec<String> = addresses.iter().map(|&address| address.to_owned()).collect();
        resolve(&addresses, |address| *address == addr("10.0.0.3:1"), &lookup).await
    }

    #[tokio::test(start_paused = true)]
    async fn resolved_addresses_are_deduplicated() {
        let found = resolved(&["one:1", "pool:1", "me:1"]).await;
        assert_eq!(found.addresses, [addr("10.0.0.2:1"), addr("10.0.0.1:1"), addr("[fd00::1]:1")]);
        assert!(found.has_itself && found.problems.is_empty() && !found.is_alone());
    }

    #[tokio::test(start_paused = true)]
    async fn one_name_that_is_wrong_does_not_hide_the_others() {
        let found = resolved(&["wrong:1", "silent:1", "nobody:1", "one:1"]).await;
        assert_eq!(found.addresses, [addr("10.0.0.2:1")]);
        let problems = [
            "wrong:1: unknown host",
            "silent:1: no answer from the name server",
            "nobody:1 did not resolve to any address",
        ];
        assert_eq!(found.problems, problems);
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_alone_only_if_all_addresses_resolve_to_itself() {
        assert!(resolved(&[]).await.is_alone());
        assert!(resolved(&["me:1"]).await.is_alone());
        assert!(!resolved(&["me:1", "wrong:1"]).await.is_alone());
        assert!(!resolved(&["one:1"]).await.is_alone());
    }

    #[tokio::test]
    async fn system_lookup_resolves_localhost() {
        let found = resolve(&["localhost:8401".to_owned(), "127.0.0.1:1".to_owned()], |_| false, &system_lookup).await;
        assert!(found.addresses.iter().any(|address| address.ip().is_loopback() && address.port() == 8401));
        assert!(found.addresses.contains(&addr("127.0.0.1:1")));
    }

    #[test]
    fn a_node_knows_its_own_addresses() {
        let (wildcard, advertised) = (addr("0.0.0.0:1"), addr("10.0.0.3:1"));
        assert!(is_own(&addr("10.0.0.3:1"), &wildcard, &advertised));
        assert!(is_own(&addr("127.0.0.1:1"), &wildcard, &advertised));
        assert!(!is_own(&addr("127.0.0.1:2"), &wildcard, &advertised));
        assert!(!is_own(&addr("127.0.0.1:1"), &addr("10.0.0.3:1"), &advertised));
        assert!(is_own(&addr("[::1]:1"), &addr("[::]:1"), &advertised));
    }

    #[test]
    fn retries_back_off_and_report_each_error_once() {
        let mut tries = Tries::default();
        assert_eq!(tries.failed("refused".into()), (PAUSE_MIN, Some("refused".into())));
        assert_eq!(tries.failed("refused".into()).0, 2 * PAUSE_MIN);
        assert_eq!(tries.failed("refused".into()).1, None);
        assert_eq!(tries.failed("timed out".into()).1, Some("timed out".into()));
        assert!(tries.worked());
        assert!(!tries.worked());
        assert_eq!(tries.failed("timed out".into()), (PAUSE_MIN, Some("timed out".into())));
    }
}
