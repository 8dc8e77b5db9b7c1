//! End-to-end tests that run the `mokv` binary.

mod audit;
mod backup;
mod backup_repair;
mod bench;
mod certs;
mod cluster;
mod commands;
mod config;
mod connection;
mod data;
mod dev;
mod files;
mod formats;
mod from_etcd;
mod habits;
mod leave;
mod locks;
mod names;
mod other_cluster;
mod past;
mod prefixes;
mod restore;
mod run_command;
mod serve;
mod silent;
mod switch;
mod terminal;
mod tls;
mod traces;
mod undo;
mod unreachable;
mod values;
mod versions;

use crate::support::command::{Ended, mokv, run, run_with_stdin};
use crate::support::ports::{free_port, free_ports};
use crate::support::wait::{WAIT_MAX, wait_until};
