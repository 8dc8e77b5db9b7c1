//! Fuzzes the JSON of `/v1/txn`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_txn_json(data));
