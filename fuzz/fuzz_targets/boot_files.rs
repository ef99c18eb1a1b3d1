//! The fuzz target `boot_files`. The checks are in the library.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| fleetbox::fuzz::run("boot_files", data));
