//! Predicts what a command would cost and add, so that the leader can refuse it before it is in the log.

pub(super) mod cost;
pub(super) mod growth;
pub(super) mod split_change;
