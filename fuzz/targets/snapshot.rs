//! Fuzzes snapshot files.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_raft::snapshot::fuzz_snapshot(data));
