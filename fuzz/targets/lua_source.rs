//! Fuzzes the rewriting of Lua 5.1 scripts for Lua 5.4.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mokv_api::fuzz_lua_source(data));
