//! Reads what the user types or passes in a file: text, words, values, passwords and confirmations.

pub mod confirm;
pub mod password;
pub mod text;
pub mod typography;
pub mod value;
pub mod words;
