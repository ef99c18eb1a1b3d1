//! Owns the files of a release, in `target/dist`: a static command, a Debian package and a pod's image for each Linux, a signed command
//! for each Mac, and their checksums. It must not publish them.

use std::path::Path;

use crate::failure::{Failure, Outcome};
use crate::macos::{self, Toolchain};
use crate::process::{self, print_line};

const TARGETS: [&str; 4] = [
    "x86_64-unknown-linux-musl",
    "aarch64-unknown-linux-musl",
    macos::TARGETS[0],
    macos::TARGETS[1],
];
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The shells, and where Debian's packages put their completion.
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
    /// Where a tool is missing, say so and succeed
    #[arg(long)]
    where_possible: bool,
}

pub(crate) fn run(root: &Path, args: &Args) -> Outcome<bool> {
    let is_mac = |target: &String| macos::TARGETS.contains(&target.as_str());
    let has_macs = args.targets.iter().any(is_mac);
    let tools = match Toolchain::find(root)
        .and_then(|it| if has_macs { it.require_signing_tools() } else { Ok(it) })
    {
        Err(why) if args.where_possible => {
            return print_line(&format!("skipped: {why}")).map(|()| true);
        }
        found => found?,
    };
    let dist = root.join("target/dist");
    for target in &args.targets {
        let command = dist.join(format!("fleetbox-{target}"));
        if is_mac(target) {
            copy(&macos::release(&tools, target)?, &command)?;
        } else {
            linux(&tools, target, &command, &dist)?;
        }
    }
    let mut sums = process::command("sh");
    sums.args(["-c", "sha256sum fleetbox* >SHA256SUMS && cat SHA256SUMS"]).current_dir(&dist);
    print_line(&format!(
        "{}{}",
        String::from_utf8_lossy(&process::run(&mut sums)?.stdout),
        dist.display()
    ))?;
    Ok(true)
}

/// Builds the static command, and its package.
fn linux(tools: &Toolchain, target: &str, command: &Path, dist: &Path) -> Outcome<()> {
    let mut cargo = tools.cross("zigbuild", target);
    cargo
        .args(["--release", "--package", "fleetbox-cli"])
        .env("CARGO_PROFILE_RELEASE_STRIP", "true");
    if !cargo.status().map_err(Failure::context("cannot run cargo-zigbuild"))?.success() {
        return Err(Failure::new(format!("the build for {target} has failed")));
    }
    let built = tools.build_dir().join(target).join("release");
    let headers = process::run(process::command("readelf").arg("-l").arg(built.join("fleetbox")))?;
    if String::from_utf8_lossy(&headers.stdout).contains("INTERP") {
        return Err(Failure::new(format!("the command for {target} is not static")));
    }
    copy(&built.join("fleetbox"), command)?;

    let tree =
        tempfile::tempdir().map_err(Failure::context("cannot make a temporary directory"))?;
    let at = |path: &str| tree.path().join(path);
    for program in ["fleetbox", "cargo-fleetbox"] {
        copy(&built.join(program), &at("usr/bin").join(program))?;
    }
    for file in ["README.md", "LICENSE-APACHE", "LICENSE-MIT"] {
        copy(&tools.root.join(file), &at("usr/share/doc/fleetbox").join(file))?;
    }
    // The command writes its own manual and completion. One for another architecture cannot run here.
    let fleetbox = |words: &[&str]| {
        let mut run = process::cargo(&tools.root);
        run.args(["run", "--quiet", "--locked", "--package", "fleetbox-cli", "--"]);
        if target.starts_with(std::env::consts::ARCH) {
            run = process::command(built.join("fleetbox"));
        }
        process::run(run.args(words)).map(|output| output.stdout)
    };
    fleetbox(&["man", &at("usr/share/man/man1").to_string_lossy()])?;
    for (shell, path) in COMPLETIONS {
        write(&at(path), &fleetbox(&["completion", shell])?)?;
    }
    let (arch, qemu) =
        if target.starts_with("x86_64") { ("amd64", "x86") } else { ("arm64", "arm") };
    let image = dist.join(format!("fleetbox_{VERSION}_{arch}.image.tar"));
    // Another architecture needs qemu-user-static.
    process::run(process::command(tools.root.join("scripts/pod-image")).args([command, &image]))?;
    let control = format!(
        "Package: fleetbox\nVersion: {VERSION}\nArchitecture: {arch}\nMaintainer: The fleetbox developers\n\
         Section: devel\nPriority: optional\nRecommends: qemu-system-{qemu}, openssh-client, ca-certificates\n\
         Suggests: mmdebstrap, swtpm\nDescription: real Linux machines as test fixtures\n \
         Boots stock cloud images as virtual machines, without root or a daemon.\n"
    );
    write(&at("DEBIAN/control"), control.as_bytes())?;
    // The modes must not depend on the caller's umask.
    process::run(process::command("chmod").args(["-R", "u=rwX,go=rX"]).arg(tree.path()))?;
    let mut pack = process::command("dpkg-deb");
    pack.args(["--root-owner-group", "--build"]).arg(tree.path());
    process::run(pack.arg(dist.join(format!("fleetbox_{VERSION}_{arch}.deb")))).map(drop)
}

fn copy(from: &Path, to: &Path) -> Outcome<()> {
    make_parent(to)?;
    std::fs::copy(from, to).map(drop).map_err(Failure::io("copy", from))
}

fn write(path: &Path, bytes: &[u8]) -> Outcome<()> {
    make_parent(path)?;
    std::fs::write(path, bytes).map_err(Failure::io("write", path))
}

fn make_parent(path: &Path) -> Outcome<()> {
    path.parent()
        .map_or(Ok(()), |dir| std::fs::create_dir_all(dir).map_err(Failure::io("make", dir)))
}
