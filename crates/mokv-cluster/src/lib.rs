//! Cluster formation, node discovery, membership changes and health.

pub mod addresses;
pub mod autopilot;
pub mod bootstrap;
pub mod discovery;
pub mod etcd_mode;
pub mod feature_level;
pub mod gossip;
pub mod health;
pub mod join_addrs;
pub mod last_addresses;
pub mod members;
pub mod policy;
pub mod record_starts;
pub mod rejoin_check;
mod timing;

pub use members::{leave, leave_state, membership};
