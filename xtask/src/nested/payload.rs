//! Assembles the directory that is copied into the outer VM: the executables, and the image for the guests inside it.
//!
//! The copy goes over SSH, and the emulated VM is slow to decrypt it. So the executables are stripped and the image is
//! compressed.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fleetbox::Arch;
use tempfile::TempDir;

use super::StepLog;
use super::cargo::Executables;
use crate::failure::{Failure, Outcome};
use crate::{fs, process};

/// The image of the inner guests. It is the one that tests use by default.
pub(super) const GUEST_IMAGE: &str = "debian-12";

// The names of the files in the payload.
pub(super) const CLI: &str = "fleetbox";
pub(super) const TASK: &str = "task";
pub(super) const VMM: &str = "cloud-hypervisor";
pub(super) const GUEST_DISK: &str = "debian-12.qcow2";

/// Creates the payload as a temporary directory in `work_dir`.
pub(super) async fn pack(
    work_dir: &Path,
    executables: &Executables,
    cloud_hypervisor: &Path,
    log: StepLog,
) -> Outcome<TempDir> {
    let payload = tempfile::Builder::new()
        .prefix("load-")
        .permissions(Permissions::from_mode(0o755))
        .tempdir_in(work_dir)
        .map_err(Failure::io("make a directory in", work_dir))?;
    let dir = payload.path();

    copy_stripped(&executables.cli, &dir.join(CLI))?;
    match &executables.task {
        Some(task) => copy_stripped(task, &dir.join(TASK))?,
        None => {
            std::os::unix::fs::symlink(CLI, dir.join(TASK)).map_err(Failure::io("link in", dir))?;
        }
    }
    fs::copy(cloud_hypervisor, &dir.join(VMM))?;

    let image = fleetbox::images::pull(GUEST_IMAGE, Arch::host(), |_| {}).await?;
    let raw_disk = image.path.ok_or_else(|| Failure::new(format!("{GUEST_IMAGE} has no disk")))?;
    let compressed = compress_once(&raw_disk, work_dir, log)?;
    std::fs::hard_link(&compressed, dir.join(GUEST_DISK))
        .map_err(Failure::io("link", &compressed))?;
    Ok(payload)
}

/// Copies an executable without its debug information, which is about nine tenths of its size.
fn copy_stripped(from: &Path, to: &Path) -> Outcome<()> {
    process::run(process::command("strip").arg("--strip-debug").arg("-o").arg(to).arg(from))?;
    Ok(())
}

/// Compresses the disk to about a fifth of its size, and returns the result's path.
///
/// The result stays in `work_dir` for later runs. It is named after the image's file, whose name contains the image's
/// version, so a new version is compressed again.
fn compress_once(raw_disk: &Path, work_dir: &Path, log: StepLog) -> Outcome<PathBuf> {
    let stem = raw_disk.file_stem().unwrap_or_default().to_string_lossy();
    let compressed = work_dir.join(format!("{stem}.qcow2"));
    if compressed.is_file() {
        return Ok(compressed);
    }

    log.step(&format!("compressing the image {GUEST_IMAGE}"));
    // An interrupted conversion must not leave a file under the final name.
    let partial = work_dir.join(format!("{stem}.part"));
    let mut convert = process::command("qemu-img");
    convert.args(["convert", "-c", "-O", "qcow2", "-o", "compression_type=zstd"]);
    process::run(convert.arg(raw_disk).arg(&partial))?;
    fs::rename(&partial, &compressed)?;
    Ok(compressed)
}
