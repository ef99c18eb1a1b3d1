//! The book's Rust examples that an ordinary test run leaves out. `tests/it/recipes.rs` runs the others.
//!
//! `./check --part recipes` runs these one at a time in an empty state directory, because their VMs have fixed names.
//! `cluster`, `container`, `derived`, `raft` and `upgrade` need the internet or a reader's own program, so they are only
//! compiled.
#![expect(dead_code, reason = "some examples are only compiled")]
#![expect(clippy::print_stdout, reason = "the examples print for their readers")]

mod cluster;
mod container;
mod derived;
mod fixtures;
mod machine;
mod module;
mod networks;
mod nftables;
mod raft;
mod upgrade;

#[tokio::test]
async fn a_vm_starts_without_the_attribute() -> fleetbox::Result<()> {
    machine::example().await
}

#[tokio::test]
async fn a_program_in_a_fixture_runs() -> fleetbox::Result<()> {
    fixtures::example().await
}

#[tokio::test]
async fn members_reach_each_other_on_an_extra_network() -> fleetbox::Result<()> {
    networks::example().await
}
