//! Fuzzes the measuring of gRPC requests.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_request_shape(data));
