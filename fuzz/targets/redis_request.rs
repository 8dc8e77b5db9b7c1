//! Fuzzes the decoder of Redis requests.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_redis_requests(data));
