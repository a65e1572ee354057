#![no_main]

#[path = "../../tests/src/fuzz_targets/mod.rs"]
#[allow(dead_code)] // each binary uses one of them
mod targets;

// libfuzzer-sys installs a panic hook that aborts, but the importer catches the HCL library's arithmetic panics.
// Without the hook, a panic that leaves the target still aborts.
libfuzzer_sys::fuzz_target!(init: drop(std::panic::take_hook()), |data: &[u8]| targets::import::nomad(data));
