//! `cargo xtask check-arm`: tests fleetbox for aarch64 Linux on a host with another architecture.
//!
//! It cross-compiles the library and the CLI with clippy, and runs their unit tests under qemu-user. Nothing is
//! installed here: qemu-user must be registered with `binfmt_misc`, and the glibc target needs that library at its
//! usual path (Debian's `libc6:arm64`). `QEMU_LD_PREFIX` is no alternative, because it would also redirect `/`.

use std::path::Path;

use crate::failure::{Failure, Outcome};
use crate::macos::{CLIPPY_ENV, Toolchain, USER_PACKAGES};

const TARGETS: [&str; 2] = ["aarch64-unknown-linux-gnu", "aarch64-unknown-linux-musl"];
/// Tests that need something that qemu-user does not emulate: user namespaces, nftables, seccomp, and the error of a
/// failed `exec`.
const NOT_EMULATED: &[&str] =
    &["net::linux::", "net::lab::", "seccomp::", "what_is_no_usable_cloud_hypervisor"];
/// Tests that take minutes under qemu-user, or that have a time limit. In this build, not even the standard library is
/// optimized.
const TOO_SLOW: &[&str] = &[
    "ssh::tests::",
    "flipped_bits",
    "no_bit_of_a_small_one",
    "every_kind_",
    "what_leads_astray",
    "two_copies_into_one",
    "sizes_around_a_block",
    "a_flood_is_bounded",
    "a_packed_disk_is_unpacked",
    "what_is_not_understood_is_left_alone",
    "what_cannot_be_unpacked_is_named",
    "hostile_scripts_end",
    "a_warm_resolve_takes_no_time",
    "while_others_do_the_opposite",
    "no_word_makes_a_parser_panic",
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to build for
    #[arg(value_name = "TARGET", default_values = TARGETS, value_parser = TARGETS)]
    targets: Vec<String>,
}

/// Returns whether all tests pass.
pub(crate) fn check(root: &Path, args: &Args) -> Outcome<bool> {
    let tools = Toolchain::find(root)?;
    let mut passed = true;
    for target in &args.targets {
        let mut cargo = tools.cross_cargo("test", target);
        cargo.args(USER_PACKAGES).args(["--features", "unstable-fake"]);
        cargo.args(["--lib", "--bins", "--no-fail-fast", "--"]).envs(CLIPPY_ENV);
        for test in NOT_EMULATED.iter().chain(TOO_SLOW) {
            cargo.args(["--skip", test]);
        }
        let status = cargo.status().map_err(Failure::context("cannot run cargo-zigbuild"))?;
        passed &= status.success();
    }
    Ok(passed)
}
