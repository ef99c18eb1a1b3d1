//! The fuzz target `block_server`. The checks are in the library.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| fleetbox::fuzz::run("block_server", data));
