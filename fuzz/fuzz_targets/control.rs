//! The fuzz target `control`. The checks are in the library.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| fleetbox::fuzz::run("control", data));
