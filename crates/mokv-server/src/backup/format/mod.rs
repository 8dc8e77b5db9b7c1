//! The names and the encoding of backup objects, and what they say can be restored.

pub mod catalog;
pub(super) mod clock;
pub mod names;
pub(super) mod object;
