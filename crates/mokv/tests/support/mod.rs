//! Helpers for the tests and benchmarks that run real processes.

pub(crate) mod child;
pub(crate) mod command;
pub(crate) mod dev;
pub(crate) mod ports;
pub(crate) mod server;
pub(crate) mod shell;
pub(crate) mod wait;
