//! Owns running the recipes of the book in `docs/src/` on real guests: each `#[fleetbox::test]` in the files below is a
//! test of this binary. Recipes that this host cannot run are only compiled, and are counted as skipped.

use std::path::Path;

#[path = "../guide/blocking.rs"]
mod blocking;
#[path = "../guide/cases.rs"]
mod cases;
#[path = "../guide/commands.rs"]
mod commands;
#[path = "../guide/faults.rs"]
mod faults;
#[path = "../guide/first.rs"]
mod first;
#[path = "../guide/first_boot.rs"]
mod first_boot;
#[path = "../guide/looking.rs"]
mod looking;
#[path = "../guide/multipath.rs"]
mod multipath;
#[path = "../guide/oops.rs"]
mod oops;
#[path = "../guide/plan.rs"]
mod plan;
#[path = "../guide/raid.rs"]
mod raid;
#[path = "../guide/secure_boot.rs"]
pub(crate) mod secure_boot;
#[path = "../guide/setup.rs"]
mod setup;
#[path = "../guide/snapshots.rs"]
mod snapshots;
#[path = "../guide/unit.rs"]
mod unit;
#[path = "../guide/untrusted.rs"]
mod untrusted;
#[path = "../guide/waiting.rs"]
mod waiting;
#[path = "../guide/wireguard.rs"]
mod wireguard;

/// The recipes that are not run, and why. `tests/guide/main.rs` compiles them.
const LEFT_OUT: &[(&str, &str)] = &[
    ("cluster", "its machines install packages from the network"),
    ("derived", "its image needs packages from the network"),
    ("fixtures", "it runs a program that only its readers have"),
    ("machine", "its machine has a name that a machine of this host may have"),
    ("module", "its image needs packages from the network"),
    ("networks", "its machines have names that machines of this host may have"),
    ("nftables", "its image needs packages from the network"),
    (
        "raft",
        "its image has a program that only its readers have; examples/etcd-raft is run instead",
    ),
    ("upgrade", "its machine installs packages from the network"),
];

#[test]
fn a_recipe_is_run_or_says_why_not() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guide");
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let is_run = include_str!("recipes.rs").contains(&format!("\"../guide/{name}.rs\""));
        let left_out = LEFT_OUT.iter().find(|(recipe, _)| *recipe == name);
        assert!(name == "main" || is_run != left_out.is_some(), "{name}");
        if let Some((recipe, why)) = left_out {
            crate::require::skipped(&format!("the recipe {recipe}: {why}"));
        }
    }
}
