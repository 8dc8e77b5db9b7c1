//! Gets a call to a node and back: addresses, connections, login, routing, pipelining and retries.

pub(crate) mod address;
pub(crate) mod calls;
pub(crate) mod cluster_channel;
pub(crate) mod dialer;
pub(crate) mod login;
pub(crate) mod operation;
pub(crate) mod pipeline;
pub(crate) mod retry;
pub(crate) mod routes;
pub(crate) mod runtime;
