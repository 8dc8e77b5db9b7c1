//! What a node knows and has promised in its current term, and when it may start another.

pub(crate) mod election_window;
pub(crate) mod term_state;
