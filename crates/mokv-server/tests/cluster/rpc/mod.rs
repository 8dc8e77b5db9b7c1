//! Tests the RPC services of a single node with a real client over a loopback connection.

mod agreement;
mod cluster;
mod connection;
mod data_dir;
mod kv;
mod lease;
mod list;
mod login;
mod pipeline;
mod server;
mod txn;
mod watch;

use crate::harness::messages::{assert_invalid, delete, get, of, reason, samples, set};
use crate::harness::single::{Running, Setup};
