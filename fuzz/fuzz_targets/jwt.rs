#![no_main]

#[path = "../../tests/src/fuzz_targets/mod.rs"]
#[allow(dead_code)] // each binary uses one of them
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::tokens::jwt(data));
