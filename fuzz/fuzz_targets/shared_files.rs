//! The fuzz target `shared_files`. The file server and the checks are in the CLI, which has no library to link.
#![no_main]

#[allow(dead_code, reason = "the rest of the CLI uses it")]
#[path = "../../crates/fleetbox-cli/src/share"]
mod share {
    pub mod fuzz;
    mod places;
    mod scope;
    mod server;
    mod tree;
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| drop(share::fuzz::check_requests(data)));
