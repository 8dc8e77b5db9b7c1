//! Fuzzes the pattern matcher of Lua scripts.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_lua_pattern(data));
