//! Predicts what a command would cost and add, so that the leader can refuse it before it is in the log.

pub(crate) mod cost;
pub(crate) mod growth;
pub(crate) mod split_change;
