//! The mökv server as a library. See `ARCHITECTURE.md` for an overview.
//!
//! The modules form layers, listed here from top to bottom. A layer may depend only on lower layers, which
//! `tests/layers.rs` enforces. Lower layers pass information up through return values or `watch` channels.
//!
//! | layer | what it is for |
//! |---|---|
//! | [`server`] | the process: its configuration, the order of start and stop, systemd |
//! | [`rpc`] | gRPC and HTTP: services, validation, status codes, the metrics page |
//! | [`offline`] | backup, restore and recovery of a data directory that no node uses |
//! | [`node`] | one running node: the way to the leader, writes, reads, leases, watches |
//! | [`cluster`] | how a node gets into a cluster, and who belongs to it |
//! | [`raft`] | consensus: openraft, the log, snapshots, room on the disks |
//! | [`peer`] | calls between nodes |
//! | [`identity`] | who this node is, which start of it this is, and whether it may start |
//! | [`store`] | the data, and what each command does to it |
//! | [`types`] | values that all know |
//! | [`environment`] | tasks, time, disks: what a simulator replaces |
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
