//! The fuzz target `frame`. The checks are in the library.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| fleetbox::fuzz::run("frame", data));
