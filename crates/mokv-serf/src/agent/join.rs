//! The error type for failed attempts to join a cluster.

use std::fmt;
use std::net::SocketAddr;

/// Error returned when a join fails for all of the given addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinError {
    /// Each address that was tried, with the reason it failed. Empty if no addresses were given.
    pub failures: Vec<(SocketAddr, String)>,
}

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "failed to join any peer")?;
        for (index, (addr, reason)) in self.failures.iter().enumerate() {
            write!(f, "{} {addr}: {reason}", if index == 0 { ":" } else { ";" })?;
        }
        Ok(())
    }
}

impl std::error::Error for JoinError {}
