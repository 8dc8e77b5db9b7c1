//! The names and the encoding of backup objects, and the catalog of the points that they can restore.

pub mod catalog;
pub(super) mod clock;
pub mod names;
pub(super) mod object;
pub(super) mod purges;
