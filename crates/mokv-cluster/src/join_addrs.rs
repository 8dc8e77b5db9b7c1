//! Resolves the addresses used to join gossip.
//!
//! Host names are resolved on every attempt and all of their IPs are used. An earlier answer never replaces a failed
//! lookup, because its addresses may belong to another cluster by now.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use mokv_net::Resolver;
use tokio::time::timeout;

/// A join attempt goes ahead without the lookups that take longer than this, if it has another node's address.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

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
pub async fn resolve(addresses: &[String], is_own: impl Fn(&SocketAddr) -> bool, resolver: &Resolver) -> Resolved {
    let lookups = addresses.iter().map(|address| async move {
        let found = timeout(LOOKUP_TIMEOUT, resolver.resolve(address)).await;
        found.map_err(|_| io::Error::other(format!("the lookup of {address} has had no answer yet")))
    });
    let quick = join_all(lookups).await;
    let has_other = quick.iter().flatten().flatten().flatten().any(|address| !is_own(address));
    let found = addresses.iter().zip(quick).map(|(address, quick)| async move {
        match quick {
            Err(_) if !has_other => resolver.resolve(address).await,
            quick => quick?,
        }
    });
    let found = join_all(found).await;
    let (mut resolved, mut seen) = (Resolved::default(), BTreeSet::new());
    for found in found {
        match found {
            Err(error) => resolved.problems.push(error.to_string()),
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

#[cfg(test)]
mod tests {
    use mokv_base::environment::runtime::{DiskTasks, Tasks};
    use tokio::time::sleep;

    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().expect(text)
    }

    async fn resolved(addresses: &[&str]) -> Resolved {
        let resolver = Resolver::new(|host, reply| {
            let (seconds, found) = match host.as_str() {
                "pool" => (0, Ok(vec![addr("10.0.0.1:1"), addr("10.0.0.2:1"), addr("[fd00::1]:1")])),
                "one" => (0, Ok(vec![addr("10.0.0.2:1")])),
                "me" => (0, Ok(vec![addr("10.0.0.3:1")])),
                "nobody" => (0, Ok(vec![])),
                "slow" => (5, Ok(vec![addr("10.0.0.4:1")])),
                _ => (0, Err(io::Error::other("unknown host"))),
            };
            Tasks::new(0, DiskTasks::Inline).spawn(async move {
                sleep(Duration::from_secs(seconds)).await;
                reply.send(found);
            });
        });
        let addresses: Vec<String> = addresses.iter().map(|&address| address.to_owned()).collect();
        resolve(&addresses, |address| *address == addr("10.0.0.3:1"), &resolver).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_is_awaited_if_no_other_node_is_known() {
        let found = resolved(&["me:1", "slow:1"]).await;
        assert_eq!((found.addresses, found.problems), (vec![addr("10.0.0.4:1")], vec![]));
    }

    #[tokio::test(start_paused = true)]
    async fn resolved_addresses_are_deduplicated() {
        let found = resolved(&["one:1", "pool:1", "me:1"]).await;
        assert_eq!(found.addresses, [addr("10.0.0.2:1"), addr("10.0.0.1:1"), addr("[fd00::1]:1")]);
        assert!(found.has_itself && found.problems.is_empty() && !found.is_alone());
    }

    #[tokio::test(start_paused = true)]
    async fn one_name_that_is_wrong_does_not_hide_the_others() {
        let found = resolved(&["wrong:1", "slow:1", "nobody:1", "one:1"]).await;
        assert_eq!(found.addresses, [addr("10.0.0.2:1")]);
        let problems = [
            "the lookup of wrong failed: unknown host",
            "the lookup of slow:1 has had no answer yet",
            "the lookup of nobody failed: the name has no address",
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

    #[test]
    fn a_node_knows_its_own_addresses() {
        let (wildcard, advertised) = (addr("0.0.0.0:1"), addr("10.0.0.3:1"));
        assert!(is_own(&addr("10.0.0.3:1"), &wildcard, &advertised));
        assert!(is_own(&addr("127.0.0.1:1"), &wildcard, &advertised));
        assert!(!is_own(&addr("127.0.0.1:2"), &wildcard, &advertised));
        assert!(!is_own(&addr("127.0.0.1:1"), &addr("10.0.0.3:1"), &advertised));
        assert!(is_own(&addr("[::1]:1"), &addr("[::]:1"), &advertised));
    }
}
