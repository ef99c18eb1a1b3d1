//! The fuzz target `identity_line`. The checks are in the library.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| fleetbox::fuzz::run("identity_line", data));
