//! Tracks the changes of one key while a backup is replayed. This lets `mokv undo` find the key's last change with a
//! single replay.

use bytes::Bytes;

use crate::record::Stored;

/// Tracks when one key last existed and when its value last changed.
#[derive(Debug)]
pub(crate) struct Tracked {
    pub(crate) key: Bytes,
    /// The last revision at which the key may have existed.
    pub(crate) last_revision: u64,
    /// The key's current value, and the revision since which the value is known to be unchanged.
    value: Option<(Bytes, u64)>,
}

impl Tracked {
    pub(crate) fn new(key: Bytes, last_revision: u64) -> Self {
        Self { key, last_revision, value: None }
    }

    /// Notes the key's `record` at `revision`.
    pub(crate) fn note(&mut self, record: Option<&Stored>, revision: u64) {
        let Some(record) = record else {
            self.value = None;
            return;
        };
        self.last_revision = revision;
        let is_written = record.mod_revision() == revision;
        if self.value.as_ref().is_none_or(|(value, _)| is_written && value != record.value()) {
            self.value = Some((Bytes::copy_from_slice(record.value()), record.mod_revision()));
        }
    }

    pub(crate) fn value_since(&self) -> Option<u64> {
        self.value.as_ref().map(|(_, since)| *since)
    }
}
