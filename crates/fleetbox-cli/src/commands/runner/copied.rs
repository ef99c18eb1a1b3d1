//! Copies the program and its Cargo package into a guest that cannot share the host's files.
//!
//! The package keeps its host path, because tests have that path compiled in. Files that the guest already has, such as
//! the files of a mount, are never replaced.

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

/// Deletes the files that were copied in and have not changed since. Their change times lie between those of two marker
/// files: `.before`, which `make_directories.sh` creates, and `.after`. Both bounds are needed, because a test may set
/// the clock back.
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

    // The script's arguments are positional, so `GUEST_DIR` stands in for a directory that is not needed.
    let guest_dir = Path::new(GUEST_DIR);
    let binary_dir = binaries.first().and_then(|first| first.parent());
    let mut make_dirs = guest_script(vm, MAKE_DIRECTORIES);
    make_dirs.arg(package.as_deref().unwrap_or(guest_dir));
    make_dirs.arg(binary_dir.unwrap_or(guest_dir));
    make_dirs.arg(GUEST_DIR);
    if let Some(target) = cargo_target_dir(&host_program) {
        make_dirs.arg(target.join("tmp"));
    }
    let answer = make_dirs.args(outputs.directories()).run().await?.stdout_text();

    // It prints the home directory, and then `free` or `taken` for each directory. We may only copy into a free one,
    // which is not a mount and contains no files.
    let mut lines = answer.lines();
    let home = lines.next().unwrap_or_default();
    // `next` comes first, because it must consume this line even if there is no package.
    let has_package = lines.next() == Some("free") && package.is_some();
    let has_room_for_binaries = lines.next() == Some("free");
    let dir = package.unwrap_or_else(|| home.into());

    if has_package && !args.no_sources {
        // Filter the package in a temporary directory on the host, and copy that in one go.
        let mount_points: Vec<_> = user_mounts(info).collect();
        let stage = tempfile::tempdir()?;
        copy_sources(&dir, stage.path(), &mount_points)?;
        vm.copy_to(stage.path().join("."), &path_text(&dir)).await?;
    }
    if has_room_for_binaries {
        for binary in &binaries {
            vm.copy_to(binary, &path_text(binary)).await?;
        }
    }
    if has_package {
        // Mark the end of the copying, for `DELETE_COPIES`.
        vm.ssh(&format!(": >{GUEST_DIR}/.after")).await?;
    }

    // `copy_to` takes the guest path as a string, which changes a name that is not UTF-8. So the path to run goes
    // through the same conversion, or it would not exist in the guest.
    let program = guest_dir.join(args.program.file_name().unwrap_or_default());
    let program = PathBuf::from(path_text(&program));
    vm.copy_to(&args.program, &path_text(&program)).await?;
    Ok(GuestFiles { program, dir, source: FileSource::Copied { has_package } })
}

/// Deletes the copied files from the guest's package, and leaves only what the program has written. Otherwise, an old
/// copy could be brought back, and replace a host file that has changed in the meantime.
pub(super) async fn delete_unchanged(vm: &Vm, package: &Path) -> Result<()> {
    let mut delete = vm.command("sh");
    delete.args(["-c", DELETE_COPIES, "sh"]).arg(package).arg(GUEST_DIR).sudo();

    // Ignore the exit code. `find` fails at a mount that the program has left behind, or if the program has removed the
    // directory, but it still deletes everything else.
    delete.status().await.map(drop)
}

/// Copies a directory recursively. It leaves out hidden files, special files, build directories, and the paths where
/// the guest has a mount.
fn copy_sources(from: &Path, to: &Path, mount_points: &[&Path]) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let path = entry.path();
        let kind = entry.file_type()?;

        let is_build_dir = path.join("CACHEDIR.TAG").exists()
            || (name == "target" && from.join("Cargo.toml").exists());
        let is_hidden = name.as_encoded_bytes().starts_with(b".");
        if is_build_dir || is_hidden || mount_points.contains(&path.as_path()) {
            continue;
        }

        let copy = to.join(name);
        let copied = if kind.is_dir() {
            fs::create_dir(&copy).and_then(|()| copy_sources(&path, &copy, mount_points))
        } else if kind.is_symlink() {
            path.read_link().and_then(|target| std::os::unix::fs::symlink(target, copy))
        } else if kind.is_file() {
            fs::copy(&path, copy).map(drop)
        } else {
            Ok(())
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
