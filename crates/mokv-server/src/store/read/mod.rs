//! Reads that outlast the store's lock: consistent views of the present and the past.

pub(super) mod by_revision;
pub(super) mod forgotten;
pub(super) mod kept;
pub(super) mod pin;
pub(super) mod view;
