//! Applies `cluster-key-file`: the node issues its own certificate, and follows the file's gossip keys.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mokv_base::environment::runtime::{Tasks, WallClock};
use mokv_base::types::url::host_of;
use mokv_serf::agent::Agent;
use mokv_serf::wire::keyring::{Keyring, key_from_text};
use mokv_tls::{Certificate, ClusterKey, Contents, SelfIssued, TlsError};
use nix::ifaddrs::getifaddrs;
use tokio::time::sleep;

use super::config::{Config, is_wildcard};

/// Interval for checking the key file and the certificate files for changes.
pub(super) const LOOK_AGAIN: Duration = Duration::from_secs(2);

/// Maximum number of this machine's addresses in a certificate. Some machines have thousands, which a TLS handshake could
/// not carry.
const INTERFACE_ADDRESSES_MAX: usize = 64;

/// The node warns this many days before the CA in the key file expires.
const EXPIRY_WARNING_DAYS: u64 = 365;

/// Describes the certificate that a node issues for itself.
#[derive(Debug, Clone)]
pub(super) struct OwnCertificate {
    issued: SelfIssued,
    listens_everywhere: bool,
}

impl OwnCertificate {
    /// Returns `None` if the node has no cluster key file.
    pub(super) fn of(config: &Config) -> Option<Self> {
        let tls = config.tls.as_ref()?;
        let advertised = [&config.advertise_addr, &config.advertise_gossip_addr];
        let addresses = advertised.into_iter().chain(&config.rpc_listen).chain(&config.metrics_listen);
        let urls = config.etcd.iter().flat_map(|etcd| {
            [&etcd.client_urls, &etcd.listen_client_urls, &etcd.peer_urls, &etcd.listen_peer_urls].into_iter().flatten()
        });
        let hosts = addresses
            .filter_map(|address| host_of(address))
            .chain([config.bind_host.clone()])
            .chain(config.redis_advertise_addr.iter().map(|address| address.host.clone()))
            .chain(urls.map(|url| url.address.host.clone()))
            .chain(tls.names.iter().cloned());
        let (wildcards, hosts): (BTreeSet<_>, BTreeSet<_>) = hosts.partition(|host| is_wildcard(host));
        let (key_file, name) = (tls.cluster_key_file.clone()?, config.node_name.clone());
        let issued = SelfIssued { key_file, name, hosts: hosts.into_iter().collect() };
        Some(Self { issued, listens_everywhere: !wildcards.is_empty() })
    }

    /// See [`SelfIssued::read`]. Performs blocking I/O.
    pub(super) fn read(&self, in_use: Option<&Contents>) -> Result<Contents, TlsError> {
        let mut issued = self.issued.clone();
        if self.listens_everywhere {
            issued.hosts.extend(interface_addresses().iter().take(INTERFACE_ADDRESSES_MAX).map(IpAddr::to_string));
        }
        issued.read(in_use, WallClock::System.now().as_secs())
    }
}

/// Returns the IP addresses of this machine, or none if a sandbox forbids listing them.
fn interface_addresses() -> BTreeSet<IpAddr> {
    let addresses = getifaddrs().into_iter().flatten().filter_map(|interface| interface.address);
    let addresses = addresses.filter_map(|address| match (address.as_sockaddr_in(), address.as_sockaddr_in6()) {
        (Some(v4), _) => Some(IpAddr::from(v4.ip())),
        // Each container of the machine adds a link-local address, which clients do not use.
        (_, Some(v6)) if !v6.ip().is_unicast_link_local() => Some(IpAddr::from(v6.ip())),
        _ => None,
    });
    addresses.collect()
}

/// Returns a warning if the CA in use expires soon. `now` is the Unix time in seconds.
pub(super) fn expiry_warning(contents: &Contents, now: u64) -> Option<String> {
    let days = Certificate::read(contents.authorities.first()?).ok()?.not_after.saturating_sub(now) / 86_400;
    let warning = format!("the cluster key expires in {days} days: replace it with `mokv cert rotate-key`");
    (days < EXPIRY_WARNING_DAYS).then_some(warning)
}

/// Reads the gossip keys from a cluster key file. Performs blocking I/O.
pub(super) fn keyring(path: &Path) -> io::Result<Keyring> {
    let keys = ClusterKey::read(path).map_err(io::Error::other)?.gossip_keys();
    let keys: Result<Vec<_>, _> = keys.iter().map(|key| key_from_text(key)).collect();
    keys.and_then(Keyring::new).map_err(io::Error::other)
}

/// Keeps the agent's keyring equal to the gossip keys in the file.
///
/// Skips a file that is damaged or belongs to another cluster. The task that reloads the certificates reports such a file.
pub(super) async fn follow_gossip_keys(tasks: Tasks, agent: Agent, path: PathBuf) {
    loop {
        sleep(LOOK_AGAIN).await;
        let (path, in_use) = (path.clone(), agent.keyring().borrow().clone());
        let read = tasks.run_disk("cluster-key", async move { keyring(&path) }).await;
        if let (Ok(read), Some(in_use)) = (read, in_use)
            && read != in_use
            && read.keys().any(|key| in_use.keys().any(|known| known == key))
            && agent.set_keyring(read).await.is_err()
        {
            return;
        }
    }
}
