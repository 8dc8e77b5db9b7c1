//! The mökv server as a library, for programs that run a node in their own process.
//!
//! | module | purpose |
//! |---|---|
//! | [`server`] | configures and runs a node |
//! | [`offline`] | inspects snapshots, and restores or recovers the data directory of a stopped node |
//! | [`backup`] | reads a continuous backup |
//!
//! These three modules are the supported interface. Everything else is public only for the `mokv` binary, the tests and
//! the simulator, and is hidden from this documentation. `ARCHITECTURE.md` describes it.
//!
//! To run a node, build a [`Config`](server::config::Config) from the same settings that the binary takes, and pass it
//! to [`server::run`]. To read and write keys, connect to the node with `mokv-client`. `examples/embedded.rs` shows
//! both, and the crate's README lists what a node does to its process.

// The unit tests share a harness with the integration tests, which name this crate from outside.
#[cfg(test)]
extern crate self as mokv_server;

pub mod backup;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod environment;
#[doc(hidden)]
pub mod identity;
#[doc(hidden)]
pub mod node;
pub mod offline;
#[doc(hidden)]
pub mod peer;
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod rpc;
pub mod server;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod types;
