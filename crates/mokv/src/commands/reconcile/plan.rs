//! Compares the wanted state of some keys with their present state. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_client::messages::LimitedPrefix;
use mokv_client::{History, Pair, Version};

/// Estimated size of a kept version with its user name, but without its key and value.
const VERSION_BYTES: usize = 64;

/// Minimum size of a kept version, without its key and value.
const VERSION_BYTES_MIN: usize = 37;

/// The state of an existing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) value: Bytes,
    /// Whether the key has a TTL or a lease.
    pub(crate) expires: bool,
}

/// The write that brings one key into its wanted state.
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

/// Bounds for the effect of one write on the kept versions of its key, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VersionGrowth {
    added_min: u64,
    dropped_max: u64,
    staying_min: u64,
}

impl VersionGrowth {
    /// Works out the bounds for writing `value` to `key`, which has the given `history`.
    pub(super) fn of(key: &[u8], value: &[u8], history: &History) -> Self {
        // Only kept versions have times. The others come from the shared history.
        let is_kept = history.versions.iter().any(|version| version.time_ms.is_some());
        let versions = if is_kept { &history.versions[..] } else { &[] };
        let staying_count = history.keep_versions.saturating_sub(1) as usize;
        let (dropped, staying) = versions.split_at(versions.len().saturating_sub(staying_count));
        let size_max = |version: &Version| {
            let value_bytes = version.pair.as_ref().map_or(0, |pair| pair.value.len());
            2 * key.len() + VERSION_BYTES + version.user.as_ref().map_or(0, String::len) + value_bytes
        };
        // Versions with the same value may share one copy.
        let values: BTreeSet<&[u8]> =
            staying.iter().flat_map(|version| &version.pair).map(|pair| &pair.value[..]).collect();
        let adds_copy = history.keep_versions > 0 && !values.contains(value);
        let staying_min = values.iter().map(|value| key.len() + VERSION_BYTES_MIN + value.len()).sum::<usize>() as u64;
        // The deletion of another key can push out all versions of a deleted key.
        let exists = versions.last().is_some_and(|newest| newest.pair.is_some());
        Self {
            added_min: if adds_copy { (key.len() + VERSION_BYTES_MIN + value.len()) as u64 } else { 0 },
            dropped_max: dropped.iter().map(size_max).sum::<usize>() as u64,
            staying_min: if exists { staying_min } else { 0 },
        }
    }
}

/// Returns whether `changes` could exceed the size limit in `rule` if no kept version made room for them.
pub(super) fn may_exceed_size(rule: &LimitedPrefix, changes: &[&Change]) -> bool {
    let added = changes.iter().map(|change| {
        let value_bytes = change.new.as_ref().map_or(0, |new| new.value.len());
        change.added_bytes() + (change.key.len() + VERSION_BYTES + value_bytes) as i64
    });
    rule.max_bytes > 0 && rule.bytes.saturating_add_signed(added.sum()) > rule.max_bytes
}

/// Returns the name of a flag, such as `--max-keys`, whose limit in `rule` would certainly be exceeded by `changes`.
/// `growths` has an entry for each write, or is `None` if the kept versions are unknown.
pub(super) fn exceeded_limit(
    rule: &LimitedPrefix,
    changes: &[&Change],
    growths: Option<&[VersionGrowth]>,
) -> Option<&'static str> {
    let sum = |amount: fn(&Change) -> i64| changes.iter().copied().map(amount).sum::<i64>();
    let total = |bytes: fn(&VersionGrowth) -> u64| growths.unwrap_or_default().iter().map(bytes).sum::<u64>();
    // A deletion can also push out the versions of other deleted keys.
    let freed_max = match growths.is_some() && changes.iter().all(|change| change.new.is_some()) {
        true => total(|growth| growth.dropped_max),
        false => rule.version_bytes.saturating_sub(total(|growth| growth.staying_min)),
    };
    let added_bytes =
        sum(Change::added_bytes) + total(|growth| growth.added_min).cast_signed() - freed_max.cast_signed();
    let exceeds = |max: u64, used: u64, added: i64| max > 0 && added > 0 && used.saturating_add_signed(added) > max;
    let keys = exceeds(rule.max_keys, rule.keys, sum(Change::added_keys)).then_some("--max-keys");
    keys.or(exceeds(rule.max_bytes, rule.bytes, added_bytes).then_some("--max-size"))
}

/// Returns whether undoing `changes`, which have been written, may exceed the size limit in `rule`.
/// `shares_values` is false while a member runs a release that copies every restored value.
pub(crate) fn undo_may_not_fit(rule: &LimitedPrefix, changes: &[Change], shares_values: bool) -> bool {
    let changes = changes.iter().filter(|change| change.key.starts_with(&rule.prefix));
    // The undo adds a kept version for each key. That version stores the old value again, unless it can share an
    // existing copy.
    let added = changes.map(|change| {
        let copied = change.old.as_ref().filter(|_| !shares_values || change.new.is_none() || rule.keep_versions < 2);
        let version_bytes = VERSION_BYTES + change.key.len() + copied.map_or(0, |old| old.value.len());
        version_bytes as i64 - change.added_bytes()
    });
    rule.max_bytes > 0 && rule.versions > 0 && rule.bytes.saturating_add_signed(added.sum()) > rule.max_bytes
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

    #[test]
    fn only_the_versions_of_an_existing_key_are_certain_to_stay() {
        let mut history = History::default();
        history.keep_versions = 5;
        let staying = [Some(Pair::new("k", "old")), None].map(|pair| {
            let mut version = Version::default();
            (version.pair, version.time_ms) = (pair, Some(1));
            history.versions.push(version);
            VersionGrowth::of(b"k", b"new", &history).staying_min
        });
        assert_eq!(staying, [41, 0]);
    }

    #[test]
    fn an_undo_needs_room_for_a_copy_during_an_upgrade() {
        let rule = LimitedPrefix { max_bytes: 3500, bytes: 3100, keep_versions: 5, versions: 2, ..Default::default() };
        let [old, new] = [1, 2].map(|byte| Some(Content { value: vec![byte; 1000].into(), expires: false }));
        let changes = [Change { old, new, ..Change::default() }];
        assert_eq!([false, true].map(|shares_values| undo_may_not_fit(&rule, &changes, shares_values)), [true, false]);
    }
}
