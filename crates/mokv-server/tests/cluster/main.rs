//! Integration tests that run complete nodes in one process, with real disks and gRPC over loopback. Tests that kill
//! processes are in `crates/mokv/tests`.

#![allow(missing_docs, clippy::disallowed_methods, clippy::print_stderr)]

mod door;

mod harness;
mod http_api;
mod secure;

mod audited;
mod catch_up;
mod consensus_thread;
mod coordination;
mod etcd;
mod etcd_members;
mod gossip;
mod large;
mod logins;
mod membership;
mod permissions;
#[path = "../../../mokv/tests/support/ports.rs"]
mod ports;
mod raft_failures;
mod reads;
mod rpc;
mod rules;
mod runtimes;
mod sessions;
mod stopping;
mod strangers;
mod writes;
