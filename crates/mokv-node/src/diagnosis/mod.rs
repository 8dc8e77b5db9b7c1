//! Cluster diagnostics.
//!
//! On each node, the [`observer`] records notable events in a [`journal`], and `report` describes the node's health.
//! [`findings`] analyzes the reports of all nodes to detect problems.

mod exits;
pub mod findings;
pub mod journal;
pub mod observer;
mod recent;
mod report;

use std::sync::Arc;

use mokv_base::types::url::host_of;
use mokv_tls::{Audience, Certificate, ServerTls};
use tokio::sync::watch;
use tokio::time::Instant;

use self::journal::Journal;
use self::recent::Recent;
pub use self::report::Diagnosis;
use crate::Node;

/// Diagnostic data that a node collects about itself.
#[derive(Debug)]
pub(crate) struct Notes {
    journal: Journal,
    recent: Recent,
    started: Instant,
    tls: watch::Sender<Vec<Arc<ServerTls>>>,
}

impl Default for Notes {
    fn default() -> Self {
        Self {
            journal: Journal::default(),
            recent: Recent::default(),
            started: Instant::now(),
            tls: watch::Sender::default(),
        }
    }
}

impl Node {
    /// Returns this node's journal of diagnostic events.
    pub fn journal(&self) -> &Journal {
        &self.inner.notes.journal
    }

    /// Returns the metric samples from the last minute.
    pub fn recent(&self) -> &Recent {
        &self.inner.notes.recent
    }

    /// Registers the node's TLS configuration, so that health reports can include the certificate's expiry time.
    pub fn show_certificate(&self, tls: Arc<ServerTls>) {
        self.inner.notes.tls.send_modify(|all| all.push(tls));
    }

    /// Returns the names of the keys that this node has from its cluster key file, beginning with the one in use.
    fn cluster_keys(&self) -> Vec<String> {
        let tls = self.inner.notes.tls.borrow().first().filter(|_| self.options().has_cluster_key).cloned();
        let authorities = tls.map(|tls| tls.contents().authorities).unwrap_or_default();
        authorities.iter().filter_map(|der| Certificate::read(der).ok()).map(|key| key.issuer).collect()
    }

    /// Returns the addresses that this node gives to TLS clients, and that its certificate is not valid for.
    fn uncertified_addresses(&self) -> Vec<String> {
        let tls = self.inner.notes.tls.borrow().first().cloned();
        let Some(tls) = tls.filter(|tls| !matches!(tls.audience(), Audience::Nodes { .. })) else { return Vec::new() };
        let (certificate, options) = (tls.certificate(), self.options());
        let mut addresses = match &options.etcd {
            Some(etcd) => etcd.clients.urls.iter().filter(|url| url.starts_with("https:")).cloned().collect(),
            None => vec![options.rpc_addr.clone()],
        };
        addresses.extend(options.redis_addr.clone());
        addresses.retain(|address| host_of(address).is_some_and(|host| !certificate.is_valid_for(&host)));
        addresses
    }

    /// Returns when the first of this node's certificates expires, in seconds since the Unix epoch.
    fn certificate_expires(&self) -> Option<u64> {
        self.inner.notes.tls.borrow().iter().map(|tls| tls.certificate().not_after).min()
    }
}
