//! Metadata stored with each key-value pair.

/// The metadata of a record: its revisions, version and expiry settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) create_revision: u64,
    pub(super) mod_revision: u64,
    pub(super) version: u64,
    pub(super) ends: Ends,
}

/// A key's expiry settings: its lease and its deadline. A field is 0 if it is not set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Ends {
    pub(super) lease_id: u64,
    pub(super) deadline_ms: u64,
}
