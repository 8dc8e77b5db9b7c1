//! Compares the desired state of some keys with their current state. This module does no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_client::Pair;

/// The state of an existing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) value: Bytes,
    /// Whether the key has a TTL or a lease.
    pub(crate) expires: bool,
}

/// The write or deletion that brings one key into its desired state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) key: Bytes,
    /// The revision of the key's last write, or 0 if the key is missing.
    pub(super) mod_revision: u64,
    /// The revision at which the key was created, or 0 if it is missing.
    pub(crate) create_revision: u64,
    pub(crate) old: Option<Content>,
    pub(crate) new: Option<Content>,
}

impl Change {
    /// Returns `+` for a new key, `-` for a deletion, and `~` otherwise.
    pub(crate) fn sign(&self) -> char {
        match (&self.old, &self.new) {
            (None, _) => '+',
            (_, None) => '-',
            _ => '~',
        }
    }

    /// Returns whether the old value or the new value has a TTL or a lease.
    pub(crate) fn expires(&self) -> bool {
        self.old.iter().chain(&self.new).any(|content| content.expires)
    }

    /// Returns whether the old value or the new value is permanent, meaning that it has no TTL or lease.
    pub(crate) fn is_permanent(&self) -> bool {
        self.old.iter().chain(&self.new).any(|content| !content.expires)
    }

    pub(super) fn added_keys(&self) -> i64 {
        i64::from(self.new.is_some()) - i64::from(self.old.is_some())
    }

    pub(super) fn added_bytes(&self) -> i64 {
        let bytes = |content: &Option<Content>| {
            content.as_ref().map_or(0, |content| self.key.len() + content.value.len()) as i64
        };
        bytes(&self.new) - bytes(&self.old)
    }
}

/// Returns the changes that turn `present` into `wanted`: first the writes and then the deletions, each in key order.
pub(super) fn differences(wanted: &BTreeMap<Bytes, Content>, present: Vec<Pair>) -> Vec<Change> {
    let deletion = |pair: Pair| {
        let key: Bytes = if pair.key_bytes.is_empty() { pair.key.into() } else { pair.key_bytes };
        let old = Some(Content { value: pair.value, expires: pair.ttl.is_some() || pair.lease_id.is_some() });
        (
            key.clone(),
            Change { key, mod_revision: pair.mod_revision, create_revision: pair.create_revision, old, new: None },
        )
    };
    let mut deletions: BTreeMap<Bytes, Change> = present.into_iter().map(deletion).collect();
    let mut changes = Vec::new();
    for (key, content) in wanted {
        let found = deletions.remove(key).unwrap_or_default();
        if found.old.as_ref() != Some(content) {
            changes.push(Change { key: key.clone(), new: Some(content.clone()), ..found });
        }
    }
    changes.extend(deletions.into_values());
    changes
}

/// Counts the changes that add, modify and delete a key.
pub(crate) fn count<'a>(changes: impl Iterator<Item = &'a Change> + Clone) -> [usize; 3] {
    ['+', '~', '-'].map(|sign| changes.clone().filter(|change| change.sign() == sign).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_that_differ_are_changed() {
        let wanted = [(&b"gone"[..], false), (b"lock", true), (b"other", false), (b"same", false), (b"\xff", false)];
        let wanted = wanted.map(|(key, expires)| (Bytes::from(key), Content { value: "1".into(), expires })).into();
        let present = [("other", "2", None), ("same", "1", None), ("new", "1", None), ("session", "1", Some(7))];
        let present = present.map(|(key, value, lease_id)| Pair { mod_revision: 9, lease_id, ..Pair::new(key, value) });
        let describe = |change: &Change| {
            format!("{}{} {} {}", change.sign(), change.key.escape_ascii(), change.mod_revision, change.expires())
        };
        assert_eq!(
            differences(&wanted, present.into()).iter().map(describe).collect::<Vec<_>>(),
            ["+gone 0 false", "+lock 0 true", "~other 9 false", "+\\xff 0 false", "-new 9 false", "-session 9 true"]
        );
    }
}
