//! Fuzzes the log objects of a backup.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_backup::fuzz_object(data));
