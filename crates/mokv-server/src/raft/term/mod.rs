//! What a node knows and has promised in its current term, and when it may start another.

pub(super) mod election_round;
pub(super) mod term_state;
