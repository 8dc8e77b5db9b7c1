//! Fuzzes etcd's snapshots, which are bbolt databases.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_backup::offline::fuzz_etcd_snapshot(data));
