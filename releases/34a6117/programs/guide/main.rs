//! Owns the Rust examples of the book in `docs/src/` that are not run, so that the compiler and the lints check them. They
//! need the network, or files and programs that only readers have. `tests/it/recipes.rs` runs the others.
#![expect(dead_code, reason = "the examples are read, not called")]
#![expect(clippy::print_stdout, reason = "the examples print for their readers")]

mod cluster;
mod derived;
mod fixtures;
mod machine;
mod module;
mod networks;
mod nftables;
mod raft;
mod upgrade;
