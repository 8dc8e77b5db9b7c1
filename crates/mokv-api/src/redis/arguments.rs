//! Parses the arguments that several commands share.

use bytes::Bytes;
use mokv_store::KeyRange;
use mokv_store::access::KeySet;

use super::numbers::parse_integer;
use super::reply::{Answer, Failure};

/// Number of databases. Redis has as many by default.
pub const REDIS_DATABASES: u8 = 16;

/// A Redis database number. Database `n` holds the keys under `db<n>/`, and database 0 holds all other keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Database(pub(super) u8);

impl Database {
    pub(super) fn parse(text: &[u8]) -> Answer<Self> {
        let number = u8::try_from(integer(text)?).ok().filter(|number| *number < REDIS_DATABASES);
        number.map(Self).ok_or_else(|| Failure::error("DB index is out of range"))
    }

    /// Returns the key under which the store keeps `name`.
    pub(super) fn key(self, name: &Bytes) -> Bytes {
        if self.0 == 0 { name.clone() } else { [&self.prefix()[..], name].concat().into() }
    }

    pub(super) fn prefix(self) -> Bytes {
        if self.0 == 0 { Bytes::new() } else { format!("db{}/", self.0).into() }
    }

    pub(super) fn all() -> impl Iterator<Item = Self> {
        (0..REDIS_DATABASES).map(Self)
    }

    /// Returns the ranges of the database's keys whose names begin with `start`, in ascending order.
    ///
    /// Database 0 has no prefix, so its ranges must leave out the keys of the other databases. Those keys are included
    /// only if `start` begins with their prefix, such as `db1/`.
    pub(super) fn ranges(self, start: &Bytes) -> Vec<KeyRange> {
        let mut keys = KeySet::default();
        keys.add(KeyRange::prefix(self.key(start)));
        let others = Self::all().skip(1).filter(|_| self.0 == 0).map(Self::prefix);
        others.filter(|other| !start.starts_with(other)).for_each(|other| keys.remove(&KeyRange::prefix(other)));
        keys.ranges().to_vec()
    }
}

pub(super) fn integer(text: &[u8]) -> Answer<i64> {
    parse_integer(text).ok_or_else(|| Failure::error("value is not an integer or out of range"))
}

/// Returns a command's name or option in lowercase, shortened enough to be quoted in an error.
pub(super) fn keyword(word: &[u8]) -> String {
    shown(word).to_ascii_lowercase()
}

/// Returns the beginning of an argument, for an error message.
pub(super) fn shown(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(128)]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_belongs_to_one_database_unless_its_prefix_is_named() {
        let has = |database: Database, start: &'static str, key: &str| {
            database.ranges(&start.into()).iter().any(|range| range.contains(key.as_bytes()))
        };
        for (key, owner) in [("a", 0), ("db1", 0), ("db0/a", 0), ("db16/a", 0), ("db1/a", 1), ("db15/db1/a", 15)] {
            assert!(Database::all().all(|database| has(database, "", key) == (database.0 == owner)), "{key}");
        }
        assert_eq!(
            ["db", "db1", "db1/", "db1/a"].map(|start| has(Database(0), start, "db1/a")),
            [false, false, true, true]
        );
    }
}
