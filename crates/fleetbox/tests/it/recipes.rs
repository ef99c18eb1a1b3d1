//! Runs the book's recipes on real guests: each `#[fleetbox::test]` in the files below is a test of this binary. The
//! other recipes belong to `tests/guide/main.rs`.

use std::path::Path;

#[path = "../guide/blocking.rs"]
mod blocking;
#[path = "../guide/cases.rs"]
mod cases;
#[path = "../guide/commands.rs"]
mod commands;
#[path = "../guide/crash.rs"]
mod crash;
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
#[cfg(target_os = "linux")]
#[path = "../guide/untrusted.rs"]
pub(crate) mod untrusted;
#[path = "../guide/waiting.rs"]
mod waiting;
#[path = "../guide/wireguard.rs"]
mod wireguard;

/// Makes a test that is skipped for each recipe that only `tests/guide/main.rs` compiles.
macro_rules! not_run {
    ($($recipe:ident: $why:literal,)*) => {
        const NOT_RUN: &[&str] = &[$(stringify!($recipe)),*];
        $(
            #[test]
            fn $recipe() {
                crate::require::skipped(concat!("the recipe is only compiled: ", $why));
            }
        )*
    };
}

not_run! {
    cluster: "its machines install packages from the network",
    container: "its image comes from a public registry",
    derived: "its image needs packages from the network",
    raft: "its image has a program that only its readers have; examples/etcd-raft is run instead",
    upgrade: "its machine installs packages from the network",
}

/// `./check --part recipes` runs these.
const RUN_IN_PART: &[&str] = &["fixtures", "machine", "module", "networks", "nftables"];

#[test]
fn each_recipe_is_a_test() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guide");
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let is_run = include_str!("recipes.rs").contains(&format!("\"../guide/{name}.rs\""))
            || RUN_IN_PART.contains(&name);
        assert!(name == "main" || is_run != NOT_RUN.contains(&name), "{name}");
    }
}
