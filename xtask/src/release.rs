//! `cargo xtask release`: builds the files that users install, in `target/dist`. It does not publish them.
//!
//! Each Linux target gets a static CLI, a container image for Kubernetes pods and a Debian package. Each Mac target
//! gets a signed CLI. All of them are cross-compiled with the toolchain in `macos`. The similarly named `releases` task
//! is about compatibility with earlier releases.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::failure::{Failure, Outcome};
use crate::fs;
use crate::macos::{self, Toolchain};
use crate::process::{self, print_line};

const TARGETS: [&str; 4] = [
    "x86_64-unknown-linux-musl",
    "aarch64-unknown-linux-musl",
    macos::TARGETS[0],
    macos::TARGETS[1],
];
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Each shell, and where a Debian package installs its completion script.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/fleetbox"),
    ("fish", "usr/share/fish/vendor_completions.d/fleetbox.fish"),
    ("zsh", "usr/share/zsh/vendor-completions/_fleetbox"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The targets to build for
    #[arg(value_name = "TARGET", default_values = TARGETS, value_parser = TARGETS)]
    targets: Vec<String>,
    /// If a tool is missing, say so and succeed
    #[arg(long)]
    where_possible: bool,
}

pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let tools = match find_tools(root, &args.targets) {
        Ok(tools) => tools,
        Err(failure) if args.where_possible => {
            print_line(&format!("skipped: {failure}"))?;
            return Ok(true);
        }
        Err(failure) => return Err(failure),
    };

    let dist = root.join("target/dist");
    for target in &args.targets {
        let cli = dist.join(format!("fleetbox-{target}"));
        if is_mac(target) {
            fs::copy(&macos::build_release(&tools, target)?, &cli)?;
        } else {
            let build = LinuxBuild::compile(&tools, target)?;
            fs::copy(&build.cli(), &cli)?;
            build.write_pod_image(&cli, &dist)?;
            build.write_debian_package(&dist)?;
        }
    }

    let mut sha256sum = process::command("sh");
    sha256sum.args(["-c", "sha256sum fleetbox* >SHA256SUMS && cat SHA256SUMS"]).current_dir(&dist);
    let checksums = process::stdout(&mut sha256sum)?;
    print_line(&format!("{checksums}{}", dist.display()))?;
    Ok(true)
}

fn is_mac(target: &str) -> bool {
    macos::TARGETS.contains(&target)
}

fn find_tools(root: &Path, targets: &[String]) -> Outcome<Toolchain> {
    let tools = Toolchain::find(root)?;
    if targets.iter().any(|target| is_mac(target)) {
        tools.require_signing_tools()?;
    }
    Ok(tools)
}

/// The static executables for one Linux target.
struct LinuxBuild<'a> {
    root: &'a Path,
    target: &'a str,
    output_dir: PathBuf,
}

impl<'a> LinuxBuild<'a> {
    fn compile(tools: &'a Toolchain, target: &'a str) -> Outcome<Self> {
        let mut cargo = tools.cross_cargo("zigbuild", target);
        cargo.args(["--release", "--package", "fleetbox-cli"]);
        cargo.env("CARGO_PROFILE_RELEASE_STRIP", "true");
        macos::run_build(&mut cargo, target)?;
        let output_dir = tools.build_dir().join(target).join("release");
        let build = Self { root: &tools.root, target, output_dir };

        // Only a dynamically linked executable names an interpreter.
        let headers = process::stdout(process::command("readelf").arg("-l").arg(build.cli()))?;
        if headers.contains("INTERP") {
            return Err(Failure::new(format!("the command for {target} is not static")));
        }
        Ok(build)
    }

    fn cli(&self) -> PathBuf {
        self.output_dir.join("fleetbox")
    }

    fn is_x86(&self) -> bool {
        self.target.starts_with("x86_64")
    }

    fn debian_arch(&self) -> &'static str {
        if self.is_x86() { "amd64" } else { "arm64" }
    }

    /// For another architecture than the host's, this needs qemu-user-static.
    fn write_pod_image(&self, cli: &Path, dist: &Path) -> Outcome<()> {
        let image = dist.join(format!("fleetbox_{VERSION}_{}.image.tar", self.debian_arch()));
        process::run(process::command(self.root.join("scripts/pod-image")).args([cli, &image]))?;
        Ok(())
    }

    fn write_debian_package(&self, dist: &Path) -> Outcome<()> {
        let temp_dir = fs::temp_dir()?;
        let tree = temp_dir.path();
        for program in ["fleetbox", "cargo-fleetbox"] {
            fs::copy(&self.output_dir.join(program), &tree.join("usr/bin").join(program))?;
        }
        for file in ["README.md", "LICENSE-APACHE", "LICENSE-MIT"] {
            fs::copy(&self.root.join(file), &tree.join("usr/share/doc/fleetbox").join(file))?;
        }

        // The CLI generates its own manual pages and completion scripts.
        process::run(self.runnable_cli().arg("man").arg(tree.join("usr/share/man/man1")))?;
        for (shell, path) in COMPLETIONS {
            let output = process::run(self.runnable_cli().args(["completion", shell]))?;
            fs::write(&tree.join(path), output.stdout)?;
        }
        fs::write(&tree.join("DEBIAN/control"), self.control_file())?;

        // The modes must not depend on the caller's umask.
        process::run(process::command("chmod").args(["-R", "u=rwX,go=rX"]).arg(tree))?;
        let mut dpkg_deb = process::command("dpkg-deb");
        dpkg_deb.args(["--root-owner-group", "--build"]).arg(tree);
        dpkg_deb.arg(dist.join(format!("fleetbox_{VERSION}_{}.deb", self.debian_arch())));
        process::run(&mut dpkg_deb)?;
        Ok(())
    }

    /// Returns a command for the built CLI. If that is for another architecture and cannot run here, `cargo run` stands
    /// in.
    fn runnable_cli(&self) -> Command {
        if self.target.starts_with(std::env::consts::ARCH) {
            return process::command(self.cli());
        }
        let mut cargo = process::cargo(self.root);
        cargo.args(["run", "--quiet", "--locked", "--package", "fleetbox-cli", "--"]);
        cargo
    }

    fn control_file(&self) -> String {
        let arch = self.debian_arch();
        let qemu = if self.is_x86() { "x86" } else { "arm" };
        format!(
            "Package: fleetbox\nVersion: {VERSION}\nArchitecture: {arch}\nMaintainer: The fleetbox developers\n\
             Section: devel\nPriority: optional\nRecommends: qemu-system-{qemu}, openssh-client, ca-certificates\n\
             Suggests: mmdebstrap, swtpm\nDescription: real Linux machines as test fixtures\n \
             Boots stock cloud images as virtual machines, without root or a daemon.\n"
        )
    }
}
