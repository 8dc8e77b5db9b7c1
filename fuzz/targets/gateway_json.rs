//! Fuzzes the JSON of etcd's gateway.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_gateway_json(data));
