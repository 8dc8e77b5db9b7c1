//! Metadata stored with each key-value pair.

/// The metadata of a record: its revisions, version and expiry settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::store) struct Meta {
    pub(in crate::store) create_revision: u64,
    pub(in crate::store) mod_revision: u64,
    pub(in crate::store) version: u64,
    pub(in crate::store) ends: Ends,
}

/// A key's expiry settings: its lease and its deadline. A field is 0 if it is not set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::store) struct Ends {
    pub(in crate::store) lease_id: u64,
    pub(in crate::store) deadline_ms: u64,
}
