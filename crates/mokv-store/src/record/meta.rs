//! Metadata stored with each key-value pair.

/// The metadata of a record: its revisions, version and expiry settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) create_revision: u64,
    pub(crate) mod_revision: u64,
    pub(crate) version: u64,
    pub(crate) ends: Ends,
}

/// A key's expiry settings: its lease and its deadline. A field is 0 if it is not set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Ends {
    pub(crate) lease_id: u64,
    pub(crate) deadline_ms: u64,
}
