//! Owns the parts that link for macOS without Apple's SDK: zig, a standard library that is built from its source, and stubs
//! of the system's libraries. It must not install anything; `scripts/macos-tools` does.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::DEPLOYMENT_TARGET;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The libraries of macOS that fleetbox links besides those that zig knows: a line with the path of each, and below it the
/// names that are used. The linker reports a name that is missing here.
pub(super) const LIBRARIES: &str = include_str!("libraries.txt");
const RUST_SOURCE: &str = "lib/rustlib/src/rust/library";
const HINT: &str = "run scripts/macos-tools, and install llvm";

pub(crate) struct Toolchain {
    pub root: PathBuf,
    rust_source: PathBuf,
}

impl Toolchain {
    pub(crate) fn find(root: &Path) -> Outcome<Self> {
        let ask = |question: &str| -> Outcome<String> {
            let said = process::run(process::command("rustc").arg(question))?.stdout;
            Ok(String::from_utf8_lossy(&said).trim().to_owned())
        };
        let version = ask("--version")?;
        let own = format!("target/tools/rust-{}", version.split(' ').nth(1).unwrap_or_default());
        let places = [PathBuf::from(ask("--print=sysroot")?), root.join(own)];
        let rust_source =
            places.map(|place| place.join(RUST_SOURCE)).into_iter().find(|dir| dir.is_dir());
        let rust_source = rust_source.ok_or_else(|| missing("rust-src"))?;
        Self { root: root.to_owned(), rust_source }.with(&["cargo-zigbuild"])
    }

    /// Checks that the programs are there that sign for macOS and read the result back.
    pub(crate) fn require_signing_tools(self) -> Outcome<Self> {
        self.with(&["rcodesign", "llvm-objdump"])
    }

    fn with(self, programs: &[&str]) -> Outcome<Self> {
        for program in programs {
            process::run(self.command(program).arg("--version")).map_err(|_| missing(program))?;
        }
        Ok(self)
    }

    pub(crate) fn build_dir(&self) -> PathBuf {
        self.root.join("target/macos")
    }

    /// A command that finds the programs in `target/tools` first.
    pub(super) fn command(&self, program: &str) -> Command {
        let tools = self.root.join("target/tools");
        let own = ["bin", "python/bin", "python/ziglang"].map(|dir| tools.join(dir));
        let mut path = own.map(PathBuf::into_os_string).to_vec();
        path.extend(std::env::var_os("PATH"));
        let mut command = process::command(program);
        command.env("PATH", path.join(std::ffi::OsStr::new(":"))).current_dir(&self.root);
        command
    }

    /// The beginning of a command of cargo for any target that zig knows.
    pub(crate) fn cross(&self, verb: &str, target: &str) -> Command {
        let mut cargo = self.command("cargo-zigbuild");
        cargo.args([verb, "--locked", "-Zbuild-std", "--target", target]);
        cargo
            .env("CARGO_TARGET_DIR", self.build_dir())
            .env("CARGO_PROFILE_DEV_DEBUG", "0")
            // These let the stable compiler build its own standard library, from a source outside of its directory.
            .env("RUSTC_BOOTSTRAP", "1")
            .env("__CARGO_TESTS_ONLY_SRC_ROOT", &self.rust_source);
        if target.ends_with("musl") {
            // A standard library that is built from its source comes without musl's start files; zig has them.
            cargo.env("CARGO_ENCODED_RUSTFLAGS", "-Clink-self-contained=no");
        }
        cargo
    }

    /// The beginning of a build for a Mac.
    pub(super) fn cargo(&self, target: &str) -> Outcome<Command> {
        let stubs = self.build_dir().join("stubs");
        write_stubs(&stubs)?;
        let mut cargo = self.cross("zigbuild", target);
        cargo
            .env(
                "CARGO_ENCODED_RUSTFLAGS",
                format!(
                    "-Lnative={0}\x1f-Lframework={0}\x1f-Clink-arg=-Wl,-headerpad,0x1000",
                    stubs.display()
                ),
            )
            .env("MACOSX_DEPLOYMENT_TARGET", DEPLOYMENT_TARGET);
        Ok(cargo)
    }
}

fn missing(what: &str) -> Failure {
    Failure::new(format!("{what} is not installed")).hint(HINT)
}

/// Writes a text stub (TAPI, version 4) for each library.
fn write_stubs(dir: &Path) -> Outcome<()> {
    for library in LIBRARIES.split("\n\n") {
        let mut words = library.split_whitespace();
        let path = words.next().unwrap_or_default();
        let name = path.rsplit('/').next().and_then(|file| file.split('.').next()).unwrap_or(path);
        let place = if path.contains(".framework/") {
            dir.join(format!("{name}.framework"))
        } else {
            dir.to_owned()
        };
        let symbols = words.map(|symbol| format!("_{symbol}")).collect::<Vec<_>>().join(", ");
        let targets = "targets: [ arm64-macos, x86_64-macos ]";
        let stub = format!(
            "--- !tapi-tbd\ntbd-version: 4\n{targets}\ninstall-name: '{path}'\n\
             exports:\n  - {targets}\n    symbols: [ {symbols} ]\n...\n"
        );
        std::fs::create_dir_all(&place).map_err(Failure::io("make", &place))?;
        std::fs::write(place.join(format!("{name}.tbd")), stub)
            .map_err(Failure::io("write in", &place))?;
    }
    Ok(())
}
