//! The names of enum values, as the command line and the HTTP API print them. Scripts rely on them.

use crate::api::Consistency;
use crate::auth::Mode;
use crate::cluster::{PeerState, Role};
use crate::inspect::finding::Severity;

impl Consistency {
    /// Returns the name that mökv prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Lease => "lease",
            Self::Local => "local",
        }
    }
}

impl Mode {
    /// Returns the name that mökv prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::ReportOnly => "report-only",
            Self::On => "on",
        }
    }
}

impl PeerState {
    /// Returns the name that mökv prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Alive => "alive",
            Self::Leaving => "leaving",
            Self::Left => "left",
            Self::Failed => "failed",
        }
    }
}

impl Role {
    /// Returns the name that mökv prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Voter => "voter",
            Self::Learner => "learner",
        }
    }
}

impl Severity {
    /// Returns the name that mökv prints.
    pub fn name(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}
