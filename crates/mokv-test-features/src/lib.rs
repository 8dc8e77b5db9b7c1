//! Unifies the Cargo features of dependencies across the tests of all crates. This crate has no code.
//!
//! Cargo enables only the features that the selected crates need. Without this shared development dependency,
//! `cargo test -p mokv-server` would compile the server and most of its dependencies again after
//! `cargo test --workspace`. `tests/lint/features` finds features that are missing from this crate's `Cargo.toml`.
