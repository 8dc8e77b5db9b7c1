//! Reads what the user types or passes in a file: text, words, values, passwords and confirmations.

pub(crate) mod confirm;
pub(crate) mod password;
pub(crate) mod text;
pub(crate) mod typography;
pub(crate) mod value;
pub(crate) mod words;
