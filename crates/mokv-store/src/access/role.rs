//! A role and its grants.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::key_set::KeySet;
use crate::KeyRange;

/// A set of read and write permissions that can be granted to users.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    /// The keys that users with this role may read.
    pub read: KeySet,
    /// The keys that users with this role may write.
    pub write: KeySet,
    /// Maps the bounds of each granted range to `(can_read, can_write)`. Overlapping ranges are not merged, because
    /// etcd's API revokes a grant by its exact range.
    grants: BTreeMap<(Bytes, Bytes), (bool, bool)>,
}

impl FromIterator<(KeyRange, bool, bool)> for Role {
    fn from_iter<I: IntoIterator<Item = (KeyRange, bool, bool)>>(grants: I) -> Self {
        let mut role = Self::default();
        for (range, read, write) in grants {
            role.grant(&range, read, write);
        }
        role
    }
}

impl Role {
    /// Returns the role's permissions as non-overlapping `(range, can_read, can_write)` tuples, sorted by start key.
    pub fn permissions(&self) -> Vec<(KeyRange, bool, bool)> {
        let without = |set: &KeySet, other: &KeySet| {
            let mut left = set.clone();
            other.ranges().iter().for_each(|range| left.remove(range));
            left
        };
        let (read_only, write_only) = (without(&self.read, &self.write), without(&self.write, &self.read));
        let both = without(&self.read, &read_only);
        let parts = [(both, true, true), (read_only, true, false), (write_only, false, true)];
        let mut permissions: Vec<_> = parts
            .iter()
            .flat_map(|(set, read, write)| set.ranges().iter().map(|range| (range.clone(), *read, *write)))
            .collect();
        permissions.sort_by(|a, b| a.0.start().cmp(b.0.start()));
        permissions
    }

    /// Returns the grants as `(range, can_read, can_write)` tuples, sorted by start key. Their ranges may overlap.
    pub fn grants(&self) -> impl Iterator<Item = (KeyRange, bool, bool)> {
        self.grants.iter().map(|((start, end), (read, write))| (KeyRange::of_bounds(start, end), *read, *write))
    }

    pub(super) fn grant(&mut self, range: &KeyRange, read: bool, write: bool) {
        if range.is_empty() || !(read || write) {
            return;
        }
        let (can_read, can_write) = self.grants.entry(range.to_bounds()).or_default();
        *can_read |= read;
        *can_write |= write;
        for (set, is_meant) in [(&mut self.read, read), (&mut self.write, write)] {
            if is_meant {
                set.add(range.clone());
            }
        }
    }

    /// Revokes access to all keys in `range`. A grant that overlaps the range is split.
    pub(super) fn revoke(&mut self, range: &KeyRange, read: bool, write: bool) {
        let mut remaining = Self::default();
        for grant in self.grants() {
            let mut single = Self::from_iter([grant]);
            for (set, is_meant) in [(&mut single.read, read), (&mut single.write, write)] {
                if is_meant {
                    set.remove(range);
                }
            }
            for (part, can_read, can_write) in single.permissions() {
                remaining.grant(&part, can_read, can_write);
            }
        }
        *self = remaining;
    }
}
