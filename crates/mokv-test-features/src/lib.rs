//! What the tests of all crates share: the features of their dependencies, and the launcher of [`process`]es.
//!
//! Cargo enables only the features that the selected crates need. Without this shared development dependency,
//! `cargo test -p mokv-server` would compile the server and most of its dependencies again after
//! `cargo test --workspace`. `tests/lint/features` finds features that are missing from this crate's `Cargo.toml`.

pub mod process;
