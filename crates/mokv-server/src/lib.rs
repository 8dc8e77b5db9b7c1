//! The mökv server as a library, for programs that run a node in their own process.
//!
//! | module | purpose |
//! |---|---|
//! | [`server`] | configures and runs a node |
//! | [`offline`] | inspects snapshots, and restores or recovers the data directory of a stopped node |
//! | [`backup`] | reads a continuous backup |
//!
//! These three modules are the supported interface. The crates below this one exist for the `mokv` binary, the tests
//! and the simulator, and can change in any release. `ARCHITECTURE.md` describes them.
//!
//! To run a node, build a [`Config`](server::config::Config) from the same settings that the binary takes, and pass it
//! to [`server::run`]. To read and write keys, connect to the node with `mokv-client`. `examples/embedded.rs` shows
//! both, and the crate's README lists what a node does to its process.

pub mod server;

#[doc(inline)]
pub use mokv_backup::{self as backup, offline};
