//! Cluster diagnostics.
//!
//! On each node, the [`observer`] records notable events in a [`journal`], and `report` describes the node's health.
//! [`findings`] analyzes the reports of all nodes to detect problems.

pub mod findings;
pub mod journal;
pub mod observer;
mod recent;
mod report;

use std::sync::{Arc, OnceLock};

use mokv_tls::ServerTls;
use tokio::time::Instant;

use self::journal::Journal;
use self::recent::Recent;
pub use self::report::Diagnosis;
use super::Node;

/// Diagnostic data that a node collects about itself.
#[derive(Debug)]
pub(super) struct Notes {
    journal: Journal,
    recent: Recent,
    started: Instant,
    tls: OnceLock<Arc<ServerTls>>,
}

impl Default for Notes {
    fn default() -> Self {
        Self { journal: Journal::default(), recent: Recent::default(), started: Instant::now(), tls: OnceLock::new() }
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
        // Ignore the error from `set`, because the TLS configuration is only registered once.
        drop(self.inner.notes.tls.set(tls));
    }

    /// Returns the expiry time of this node's certificate, in seconds since the Unix epoch.
    fn certificate_expires(&self) -> Option<u64> {
        Some(self.inner.notes.tls.get()?.certificate().not_after)
    }
}
