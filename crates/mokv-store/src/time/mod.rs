//! The two kinds of time that the state machine knows: cluster time, and the deadlines of keys.

pub(crate) mod cluster_time;
pub(crate) mod deadline;
