//! Reads that outlast the store's lock: consistent views of the present and the past.

pub(crate) mod by_revision;
pub(crate) mod forgotten;
pub(crate) mod kept;
pub(crate) mod pin;
pub(crate) mod view;
