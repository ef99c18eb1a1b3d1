//! Copies the program and its Cargo package into a guest that cannot share the host's files.
//!
//! The package keeps its host path, because tests have that path compiled in. No file that the guest already has is
//! replaced, such as those of a mount.

use std::path::{Path, PathBuf};
use std::{fs, io};

use fleetbox::__private::{MAKE_DIRECTORIES, guest_script};
use fleetbox::{Result, Vm, VmInfo};

use super::outputs::Outputs;
use super::{FileSource, GUEST_DIR, GuestFiles, cargo_binaries, cargo_package, path_text};
use crate::args::start::Runner;
use crate::report;
use crate::share::places::cargo_target_dir;
use crate::share::user_mounts;

/// Deletes the files that were last changed between `.before`, which `make_directories.sh` creates, and `.after`. Both
/// bounds are needed, because a test may set the clock back.
const DELETE_COPIES: &str =
    r#"exec find "$1" -xdev ! -type d -newercm "$2/.before" ! -newercc "$2/.after" -delete"#;

/// Gives the guest what cargo gives a test: the package's directory, its binaries, and `CARGO_TARGET_TMPDIR`.
pub(super) async fn copy_in(
    vm: &Vm,
    info: &VmInfo,
    args: &Runner,
    outputs: &Outputs,
) -> Result<GuestFiles> {
    let package = cargo_package();
    let binaries = cargo_binaries();
    let host_program = std::path::absolute(&args.program)?;
    let mut make = guest_script(vm, MAKE_DIRECTORIES);
    make.arg(package.as_deref().unwrap_or(GUEST_DIR.as_ref()));
    make.arg(binaries.first().and_then(|first| first.parent()).unwrap_or(GUEST_DIR.as_ref()));
    make.arg(GUEST_DIR).args(cargo_target_dir(&host_program).map(|target| target.join("tmp")));
    let said = make.args(outputs.directories()).run().await?.stdout_text();
    // The script prints the home directory, and then for each argument whether the guest had no files there.
    let mut lines = said.lines();
    let home = lines.next().unwrap_or_default();
    let has_package = lines.next() == Some("free") && package.is_some();
    let has_room_for_binaries = lines.next() == Some("free");
    let dir = package.unwrap_or_else(|| home.into());

    if has_package && !args.no_sources {
        let taken: Vec<_> = user_mounts(info).collect();
        let stage = tempfile::tempdir()?;
        copy_sources(&dir, stage.path(), &taken)?;
        vm.copy_to(stage.path().join("."), &path_text(&dir)).await?;
    }
    for binary in binaries.iter().filter(|_| has_room_for_binaries) {
        vm.copy_to(binary, &path_text(binary)).await?;
    }
    if has_package {
        vm.ssh(&format!(": >{GUEST_DIR}/.after")).await?;
    }
    let program = PathBuf::from(path_text(
        &Path::new(GUEST_DIR).join(args.program.file_name().unwrap_or_default()),
    ));
    vm.copy_to(&args.program, &path_text(&program)).await?;
    Ok(GuestFiles { program, dir, source: FileSource::Copied { has_package } })
}

/// Leaves only what the program has written, so that no copy replaces a host file that has changed since.
pub(super) async fn delete_unchanged(vm: &Vm, package: &Path) -> Result<()> {
    let mut delete = vm.command("sh");
    delete.args(["-c", DELETE_COPIES, "sh"]).arg(package).arg(GUEST_DIR).sudo();
    // find fails at a mount that the program has left, or if the program has removed the directory. It does the rest.
    delete.status().await.map(drop)
}

/// Copies a directory without hidden and special files, builds, and the paths that are `taken` in the guest.
fn copy_sources(from: &Path, to: &Path, taken: &[&Path]) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (name, path, kind) = (entry.file_name(), entry.path(), entry.file_type()?);
        let is_build = path.join("CACHEDIR.TAG").exists()
            || name == "target" && from.join("Cargo.toml").exists();
        if is_build || name.as_encoded_bytes().starts_with(b".") || taken.contains(&&*path) {
            continue;
        }
        let copy = to.join(name);
        let copied = match kind {
            _ if kind.is_dir() => {
                fs::create_dir(&copy).and_then(|()| copy_sources(&path, &copy, taken))
            }
            _ if kind.is_symlink() => {
                path.read_link().and_then(|text| std::os::unix::fs::symlink(text, copy))
            }
            _ if kind.is_file() => fs::copy(&path, copy).map(drop),
            _ => Ok(()),
        };
        match copied {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => {
                report::warning(&format!("skipped {}: {e}", path.display()));
            }
            copied => copied?,
        }
    }
    Ok(())
}
