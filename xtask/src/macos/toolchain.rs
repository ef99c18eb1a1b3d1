//! Creates cargo commands that cross-compile with zig, for macOS and for other Linux targets.
//!
//! Three parts replace Apple's SDK and rustup's targets: zig as C compiler and linker, a standard library that cargo
//! builds from source, and stubs of the macOS libraries. Nothing here installs them; `scripts/macos-tools` does.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::DEPLOYMENT_TARGET;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// The macOS libraries that fleetbox links and zig does not provide. Each paragraph is a library's path, followed by
/// the symbols that fleetbox uses. If a symbol is missing here, the linker names it.
pub(super) const LIBRARIES: &str = include_str!("libraries.txt");
/// Where the source of the standard library is, below a sysroot.
const RUST_SOURCE: &str = "lib/rustlib/src/rust/library";
/// What separates the flags in `CARGO_ENCODED_RUSTFLAGS`.
const FLAG_SEPARATOR: &str = "\x1f";

pub(crate) struct Toolchain {
    /// The workspace's directory.
    pub root: PathBuf,
    rust_source: PathBuf,
}

impl Toolchain {
    /// Fails with a hint if something that every cross build needs is not installed.
    pub(crate) fn find(root: &Path) -> Outcome<Self> {
        let tools = Self { root: root.to_owned(), rust_source: find_rust_source(root)? };
        tools.require("cargo-zigbuild")?;
        Ok(tools)
    }

    /// Checks for the programs that sign a macOS executable and inspect it.
    pub(crate) fn require_signing_tools(&self) -> Outcome<()> {
        self.require("rcodesign")?;
        self.require("llvm-objdump")
    }

    fn require(&self, program: &str) -> Outcome<()> {
        process::run(self.command(program).arg("--version")).map_err(|_| not_installed(program))?;
        Ok(())
    }

    /// cargo's target directory for all cross builds.
    pub(crate) fn build_dir(&self) -> PathBuf {
        self.root.join("target/macos")
    }

    /// Creates a command that prefers the programs in `target/tools` to the ones on `PATH`.
    pub(super) fn command(&self, program: &str) -> Command {
        let mut search_path = Vec::new();
        for dir in ["bin", "python/bin", "python/ziglang"] {
            search_path.push(self.root.join("target/tools").join(dir).into_os_string());
        }
        search_path.extend(std::env::var_os("PATH"));

        let mut command = process::command(program);
        command.env("PATH", search_path.join(OsStr::new(":"))).current_dir(&self.root);
        command
    }

    /// Creates a `cargo-zigbuild SUBCOMMAND` for any target that zig supports. The caller adds the packages.
    pub(crate) fn cross_cargo(&self, subcommand: &str, target: &str) -> Command {
        let mut cargo = self.command("cargo-zigbuild");
        cargo.args([subcommand, "--locked", "-Zbuild-std", "--target", target]);
        cargo.env("CARGO_TARGET_DIR", self.build_dir()).env("CARGO_PROFILE_DEV_DEBUG", "0");

        // The first variable lets the stable compiler accept `-Zbuild-std`. The second tells cargo where the source is,
        // since that may be outside the sysroot.
        cargo.env("RUSTC_BOOTSTRAP", "1").env("__CARGO_TESTS_ONLY_SRC_ROOT", &self.rust_source);
        if target.ends_with("musl") {
            // A standard library that is built from source comes without musl's startup files, so zig has to supply
            // them.
            cargo.env("CARGO_ENCODED_RUSTFLAGS", "-Clink-self-contained=no");
        }
        cargo
    }

    /// Like [`Self::cross_cargo`], for a macOS build that links against the stubs.
    pub(super) fn mac_build(&self, target: &str) -> Outcome<Command> {
        let stubs = self.build_dir().join("stubs");
        write_stubs(&stubs)?;
        let flags = [
            format!("-Lnative={}", stubs.display()),
            format!("-Lframework={}", stubs.display()),
            "-Clink-arg=-Wl,-headerpad,0x1000".to_owned(),
        ];

        let mut cargo = self.cross_cargo("zigbuild", target);
        cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join(FLAG_SEPARATOR));
        cargo.env("MACOSX_DEPLOYMENT_TARGET", DEPLOYMENT_TARGET);
        Ok(cargo)
    }
}

/// Looks for the standard library's source in the compiler's sysroot, and then where `scripts/macos-tools` installs it.
fn find_rust_source(root: &Path) -> Outcome<PathBuf> {
    let version_line = process::stdout(process::command("rustc").arg("--version"))?;
    let version = version_line.split_whitespace().nth(1).unwrap_or_default();
    let sysroot = process::stdout(process::command("rustc").arg("--print=sysroot"))?;

    for base in [PathBuf::from(sysroot.trim()), root.join(format!("target/tools/rust-{version}"))] {
        let source = base.join(RUST_SOURCE);
        if source.is_dir() {
            return Ok(source);
        }
    }
    Err(not_installed("rust-src"))
}

fn not_installed(name: &str) -> Failure {
    Failure::new(format!("{name} is not installed"))
        .hint("run scripts/macos-tools, and install llvm")
}

/// Writes a text stub (TAPI, version 4) for each of the [`LIBRARIES`]. A stub only has the library's path and symbols,
/// which is all that the linker needs.
fn write_stubs(dir: &Path) -> Outcome<()> {
    for paragraph in LIBRARIES.split("\n\n") {
        let mut words = paragraph.split_whitespace();
        let path = words.next().unwrap_or_default();
        // Mach-O puts an underscore before each C symbol.
        let symbols = words.map(|symbol| format!("_{symbol}")).collect::<Vec<_>>().join(", ");
        let targets = "targets: [ arm64-macos, x86_64-macos ]";
        let stub = format!(
            "--- !tapi-tbd\ntbd-version: 4\n{targets}\ninstall-name: '{path}'\n\
             exports:\n  - {targets}\n    symbols: [ {symbols} ]\n...\n"
        );
        fs::write(&dir.join(stub_path(path)), stub)?;
    }
    Ok(())
}

/// Returns where the linker looks for a library's stub, such as `libobjc.tbd` or `Security.framework/Security.tbd`.
fn stub_path(library_path: &str) -> String {
    let file_name = library_path.rsplit('/').next().unwrap_or(library_path);
    let name = file_name.split('.').next().unwrap_or(file_name);
    if library_path.contains(".framework/") {
        format!("{name}.framework/{name}.tbd")
    } else {
        format!("{name}.tbd")
    }
}
