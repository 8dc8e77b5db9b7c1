//! Runs complete nodes and the real client on `turmoil`'s simulated network. These tests exercise the production gRPC
//! and HTTP/2 code, including broken, stalled and misdirected connections, flow control and deadlines.
//!
//! Each test runs with several seeds and prints the seed on failure. Set `MOKV_WIRE_SEED=n` to run one seed, or
//! `MOKV_WIRE_SEEDS=n` to run `n` seeds. Time is simulated, so timing assertions do not depend on the machine's speed.

#![allow(missing_docs, clippy::disallowed_methods, clippy::print_stderr)]

mod harness;
mod sockets;

mod allocations;
mod bootstrap;
mod cache;
mod client;
mod cluster;
mod crashes;
mod deadlines;
mod locks;
mod partitions;
mod snapshots;
mod watches;
mod weather;
