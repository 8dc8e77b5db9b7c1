//! Fuzzes the filter for HTTP/2 headers.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_headers(data));
