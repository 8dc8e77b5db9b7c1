//! The mökv server as a library. See `ARCHITECTURE.md` for an overview.
//!
//! The modules form layers, listed here from top to bottom. A layer may depend only on lower layers, which
//! `tests/layers.rs` enforces. Lower layers pass information up through return values or `watch` channels.
//!
//! | layer | purpose |
//! |---|---|
//! | [`server`] | configuration, startup, shutdown and systemd integration |
//! | [`rpc`] | gRPC and HTTP: services, validation, status codes, the metrics page |
//! | [`offline`] | restore and recovery of a stopped node's data directory |
//! | [`node`] | a running node: request forwarding, writes, reads, leases, watches |
//! | [`cluster`] | bootstrapping and membership |
//! | [`raft`] | consensus: openraft, the log, snapshots, disk space |
//! | [`peer`] | calls between nodes |
//! | [`identity`] | the data directory, node identity and incarnations |
//! | [`store`] | the replicated state machine |
//! | [`types`] | types shared by all layers |
//! | [`environment`] | tasks, clocks and disks, which the simulator replaces |
//!
//! Only [`raft`] and [`offline`] use openraft types.

pub mod backup;
pub mod cluster;
pub mod environment;
pub mod identity;
pub mod node;
pub mod offline;
pub mod peer;
pub mod raft;
pub mod rpc;
pub mod server;
pub mod store;
pub mod types;
