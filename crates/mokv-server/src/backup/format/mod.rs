//! The backup format: object names, object encoding, and the catalog of restorable points in time.

pub mod catalog;
pub(super) mod clock;
pub mod names;
pub(super) mod object;
pub(super) mod purges;
