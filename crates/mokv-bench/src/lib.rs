//! Benchmarks for the store, the log and snapshots. See the `benches` directory.
//!
//! They live in a separate crate so that test builds do not have to compile the benchmarking dependencies.
