//! Owns the directory that is copied into the machine: stripped executables and the guests' image. It must not contain
//! anything that is not needed: the emulated machine decrypts every byte of the copy, which is slow.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use fleetbox::{Arch, Progress};
use tempfile::TempDir;

use super::StepLog;
use super::cargo::Executables;
use crate::failure::{Failure, Outcome};
use crate::process;

/// The image of the guests inside the machine, which tests use by default.
pub(super) const GUEST_IMAGE: &str = "debian-12";
/// The names of the files in the directory.
pub(super) const CLI: &str = "fleetbox";
pub(super) const TASK: &str = "task";
pub(super) const VMM: &str = "cloud-hypervisor";
pub(super) const GUEST_DISK: &str = "debian-12.qcow2";

/// Makes the directory, below `dir`.
pub(super) async fn pack(
    dir: &Path,
    built: &Executables,
    vmm: &Path,
    clock: &StepLog,
) -> Outcome<TempDir> {
    let made = tempfile::Builder::new()
        .prefix("load-")
        .permissions(Permissions::from_mode(0o755))
        .tempdir_in(dir);
    let made = made.map_err(Failure::io("make a directory in", dir))?;
    let load = made.path();
    strip(&built.cli, &load.join(CLI))?;
    match &built.task {
        Some(task) => strip(task, &load.join(TASK))?,
        None => std::os::unix::fs::symlink(CLI, load.join(TASK))
            .map_err(Failure::io("link in", load))?,
    }
    let to = load.join(VMM);
    std::fs::copy(vmm, &to).map_err(Failure::io("copy", vmm))?;

    let image = fleetbox::images::pull(GUEST_IMAGE, Arch::host(), silent).await?;
    let raw = image.path.ok_or_else(|| Failure::new(format!("{GUEST_IMAGE} has no disk")))?;
    compress(&raw, dir, &load.join(GUEST_DISK), clock)?;
    Ok(made)
}

/// A progress sink that prints nothing.
pub(super) fn silent(_: Progress) {}

/// Copies an executable without its debugging information, which is about nine tenths of its size.
fn strip(from: &Path, to: &Path) -> Outcome<()> {
    let mut strip = process::command("strip");
    strip.arg("--strip-debug").arg("-o").arg(to).arg(from);
    process::run(&mut strip).map(drop)
}

/// Compresses the disk to about a fifth of its size, once per version of the image: the name of the image's file
/// contains its version.
fn compress(raw: &Path, dir: &Path, to: &Path, clock: &StepLog) -> Outcome<()> {
    let stem = raw.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let kept = dir.join(format!("{stem}.qcow2"));
    if !kept.is_file() {
        clock.say(&format!("compressing the image {GUEST_IMAGE}"));
        let half_made = dir.join(format!("{stem}.part"));
        let mut convert = process::command("qemu-img");
        convert.args(["convert", "-c", "-O", "qcow2", "-o", "compression_type=zstd"]);
        process::run(convert.arg(raw).arg(&half_made))?;
        std::fs::rename(&half_made, &kept).map_err(Failure::io("rename", &half_made))?;
    }
    std::fs::hard_link(&kept, to).map_err(Failure::io("link", &kept))
}
