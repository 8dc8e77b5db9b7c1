//! The backup format: object names, object encoding, and the catalog of restorable points in time.

pub mod catalog;
pub(crate) mod clock;
pub mod names;
pub(crate) mod object;
pub(crate) mod purges;
