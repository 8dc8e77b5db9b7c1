//! The two kinds of time that the state machine knows: cluster time, and the deadlines of keys.

pub(super) mod cluster_time;
pub(super) mod deadline;
