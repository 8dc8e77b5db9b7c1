//! Parses the arguments that several commands share.

use bytes::Bytes;

use super::numbers::parse_integer;
use super::reply::{Answer, Failure};

/// Number of databases. Redis has as many by default.
pub const REDIS_DATABASES: u8 = 16;

/// A database. Number 0 holds all keys, and number `n` holds the keys under `db<n>/`.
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
