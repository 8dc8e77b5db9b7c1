//! Deterministic simulation testing for the mökv server.
//!
//! Complete server nodes run on a single thread with a simulated clock, disks and network. One seed determines the
//! cluster size, configuration, faults, workload and order of events, so any failure can be reproduced from its seed.
//! See `docs/testing.md` for usage.
//!
//! ```text
//! run -> plan, nemesis (faults), client (load) -> cluster (nodes) -> net, disk
//!                                                   observer (invariants), recorder (history), trace (events)
//! ```
//!
//! The log, snapshots, store, sessions, proposer, read index, forwarding, membership, gRPC services and consensus all
//! run production code. Files, connections between nodes, time and scheduling are simulated.

#[cfg(not(tokio_unstable))]
compile_error!(
    "the simulator requires `--cfg tokio_unstable`. RUSTFLAGS overrides this setting in .cargo/config.toml, so \
     either unset RUSTFLAGS or add the flag to it"
);

mod backup;
mod backup_faults;
pub mod client;
pub mod cluster;
mod describe;
pub mod disk;
pub mod doctor;
mod etcd_calls;
pub mod etcd_members;
mod etcd_watch;
pub mod gray;
pub mod liveness;
mod messages;
pub mod nemesis;
pub mod net;
pub mod observer;
pub mod plan;
mod prefix;
pub mod recorder;
pub mod redis_client;
pub mod run;
pub mod seed;
mod share;
mod task;
pub mod trace;
mod watcher;
mod world;
