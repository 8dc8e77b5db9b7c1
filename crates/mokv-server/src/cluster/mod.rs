//! Cluster formation, node discovery, membership changes and failover.

pub mod addresses;
pub mod autopilot;
pub mod bootstrap;
pub mod discovery;
mod expected;
pub mod failover;
mod favourite;
pub mod feature_level;
pub mod gossip;
pub mod join_addrs;
pub mod leave;
pub mod leave_state;
pub mod members;
pub mod membership;
pub mod policy;
mod quorum;
pub mod record_starts;
pub mod rejoin_check;
