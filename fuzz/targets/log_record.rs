//! Fuzzes the records of the Raft log.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_raft::log::fuzz_record(data));
