//! Resolves the node's advertised hostname and detects when its IP address changes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mokv_base::problems::{self, Problem};
use mokv_base::types::backoff::Backoff;
use mokv_cluster::join_addrs;
use mokv_net::Resolver;
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

/// Minimum and maximum backoff between attempts to resolve the advertised address.
const LOOK_UP_PAUSE_MIN: Duration = Duration::from_millis(100);
const LOOK_UP_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Interval for checking whether the advertised hostname resolves to a new address, for example after a network change.
const LOOK_AGAIN: Duration = Duration::from_secs(15);

/// Timeout for a test connection from this node's new address to another node.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Resolves one of this node's own addresses. While lookups are slow or fail, the last good answer counts if it still
/// belongs to this machine. That is not so in a new Kubernetes pod.
pub(super) async fn look_up(resolver: &Resolver, address: &str) -> io::Result<Vec<SocketAddr>> {
    let found = resolver.resolve_or_recall(address).await?;
    match found.iter().any(|address| socket_at(address.ip()).is_ok()) {
        true => Ok(found),
        false => resolver.resolve(address).await,
    }
}

/// Resolves the advertised `address` of a socket that listens on `listening`, retrying until it succeeds. A DNS record
/// may appear only after the node has started, as is the case for Kubernetes pods.
pub(super) async fn look_up_patiently(resolver: &Resolver, address: &str, listening: IpAddr) -> SocketAddr {
    let attempt =
        || async { best(&look_up(resolver, address).await?, listening).ok_or(io::Error::other("no address")) };
    let backoff = Backoff::new(LOOK_UP_PAUSE_MIN, LOOK_UP_PAUSE_MAX);
    problems::retry(Problem::Dns, &format!("cannot resolve advertise-addr {address}"), backoff, attempt).await
}

/// Chooses the address to advertise for a socket that listens on `listening`. If the socket serves both IP versions,
/// prefers IPv4, because a node that listens on `0.0.0.0` cannot gossip with an IPv6 address.
fn best(found: &[SocketAddr], listening: IpAddr) -> Option<SocketAddr> {
    let wants_ipv4 = listening.is_ipv4() || listening.is_unspecified();
    let rank = |ip: IpAddr| (ip != listening, ip.is_loopback(), ip.is_ipv4() != wants_ipv4);
    found.iter().copied().min_by_key(|address| rank(address.ip()))
}

/// Logs a warning if the node advertises a loopback address but joins nodes on other machines. This is common on
/// Debian, which maps the hostname to 127.0.1.1.
async fn warn_of_loopback(resolver: &Resolver, name: &str, advertised: IpAddr, join_addrs: &[String]) {
    if !advertised.is_loopback() {
        return;
    }
    let joined = join_addrs::resolve(join_addrs, |_| false, resolver).await;
    if joined.addresses.iter().any(|other| !other.ip().is_loopback()) {
        tracing::warn!(
            "{name} resolves to the loopback address {advertised}, which other machines cannot reach: set \
             advertise-addr to a reachable address, or fix /etc/hosts"
        );
    }
}

/// Waits until `name` resolves to a new IP address and returns that address.
///
/// The address must appear in two consecutive lookups, and other nodes must be reachable from it. This avoids switching
/// to an unusable address during a temporary network outage.
pub(super) async fn changed(resolver: &Resolver, name: &str, advertised: IpAddr, join_addrs: &[String]) -> IpAddr {
    warn_of_loopback(resolver, name, advertised, join_addrs).await;
    let mut seen = None;
    loop {
        sleep(LOOK_AGAIN).await;
        let found = resolver.resolve(name).await.unwrap_or_default();
        let now = moved(advertised, &found);
        match now {
            Some(now) if seen == Some(now) && reaches_others(resolver, now, advertised, join_addrs).await => {
                return now;
            }
            now => seen = now,
        }
    }
}

/// Returns the node's new IP address, or `None` if `found` is empty or still contains the advertised address.
fn moved(advertised: IpAddr, found: &[SocketAddr]) -> Option<IpAddr> {
    let is_there = found.iter().any(|address| address.ip() == advertised);
    best(found, advertised).filter(|_| !is_there).map(|address| address.ip())
}

/// Tests whether this node can use the new IP address `from`, by connecting from it to another node. If no other nodes
/// are configured, it is enough that the address can be bound.
///
/// A move from a loopback address to an external one, or the reverse, is always rejected.
async fn reaches_others(resolver: &Resolver, from: IpAddr, advertised: IpAddr, join_addrs: &[String]) -> bool {
    if from.is_loopback() != advertised.is_loopback() {
        return false;
    }
    let joined = join_addrs::resolve(join_addrs, |_| false, resolver).await;
    let is_other = |address: &&SocketAddr| ![from, advertised].contains(&address.ip());
    let others: Vec<SocketAddr> = joined.addresses.iter().filter(is_other).copied().collect();
    if others.is_empty() {
        return joined.problems.is_empty() && socket_at(from).is_ok();
    }
    for other in others {
        let Ok(socket) = socket_at(from) else { return false };
        if matches!(timeout(REACH_TIMEOUT, socket.connect(other)).await, Ok(Ok(_))) {
            return true;
        }
    }
    false
}

fn socket_at(ip: IpAddr) -> io::Result<TcpSocket> {
    let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(ip, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_address_change() {
        let [old, new] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let at = |ips: &[IpAddr]| ips.iter().map(|ip| SocketAddr::new(*ip, 8401)).collect::<Vec<_>>();
        assert_eq!(moved(old, &at(&[new])), Some(new));
        assert_eq!(moved(old, &at(&[new, old])), None);
        assert_eq!(moved(old, &[]), None);
    }

    #[test]
    fn a_name_with_both_ip_versions_is_advertised_as_one_that_the_node_listens_on() {
        let found = ["127.0.1.1:1", "[fd00::1]:1", "10.0.0.1:1"].map(|text| text.parse().expect("an address"));
        for (listening, expected) in [("0.0.0.0", 2), ("::", 2), ("fd00::1", 1), ("fd00::2", 1), ("127.0.1.1", 0)] {
            assert_eq!(best(&found, listening.parse().expect("an address")), Some(found[expected]), "{listening}");
        }
    }

    #[tokio::test]
    async fn new_address_must_reach_peers() {
        let reaches_others =
            async |new, old, join: &[String]| reaches_others(&Resolver::system(), new, old, join).await;
        let [old, new, other] = [71, 72, 73].map(|last| IpAddr::from([127, 0, 0, last]));
        let listener = tokio::net::TcpListener::bind((other, 0)).await.expect("a port");
        let join = [listener.local_addr().expect("an address").to_string(), format!("{old}:1")];
        assert!(reaches_others(new, old, &join).await);
        drop(listener);
        assert!(!reaches_others(new, old, &join).await, "the peer is no longer listening");
        assert!(reaches_others(new, old, &[]).await, "no peers are configured");
        assert!(!reaches_others(new, IpAddr::from([10, 0, 0, 1]), &[]).await, "peers cannot reach a loopback address");
    }
}
