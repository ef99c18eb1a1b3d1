//! Finds the cloud-hypervisor executable, and downloads it if necessary.
//!
//! The first choice is `FLEETBOX_CLOUD_HYPERVISOR`, then a recent enough installed version. Otherwise a pinned release
//! is downloaded once into the state directory, and verified against its checksum. The root user gets a separate copy,
//! which other users cannot replace (see the submodule `root`).

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::OFlags;

use super::executable;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::work::{self, Cancel};
use crate::engine::images::{
    AllowedUrls, Checksum, Settings, Transfer, TransferFailure, mirrored, with_retries,
};
use crate::model::spec::Arch;
use crate::store::lock;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};
use crate::sys::system::files;
use crate::sys::which::which;
use crate::sys::{nofollow, user};

mod root;

const NAME: &str = "cloud-hypervisor";
/// The oldest supported major version, and the one that is downloaded. Older versions read beyond the allocation units
/// ("clusters") of a guest's qcow2 disk, and write it incorrectly.
const VERSION: u32 = 53;
/// The size limit of the download. A release is only a few megabytes.
const BYTES_MAX: u64 = 256 << 20;
/// After an optional download has failed, starts use QEMU for this long without trying again.
const DOWNLOAD_RETRY_DELAY: Duration = Duration::from_hours(1);
const ALTERNATIVES_HINT: &str =
    "install cloud-hypervisor, point FLEETBOX_CLOUD_HYPERVISOR at it, or set FLEETBOX_BACKEND=qemu";

/// A published executable.
#[derive(Debug, Clone, Copy)]
struct PinnedProgram {
    url: &'static str,
    sha256: &'static str,
}

/// The static builds of the project's release v53.0.
fn pinned(arch: Arch) -> PinnedProgram {
    match arch {
        Arch::X86_64 => PinnedProgram {
            url: "https://github.com/cloud-hypervisor/cloud-hypervisor/releases/download/v53.0/cloud-hypervisor-static",
            sha256: "448af3d4e59b22c2987f7df94c213ad40fb53a10d437e42b5ee6c4fce7c29ecc",
        },
        Arch::Aarch64 => PinnedProgram {
            url: "https://github.com/cloud-hypervisor/cloud-hypervisor/releases/download/v53.0/cloud-hypervisor-static-aarch64",
            sha256: "f192b510eea1c710cbc439d716bb0573c223fc463dbe3e6523788a2b7ef62850",
        },
    }
}

/// Whether the start depends on cloud-hypervisor. This decides how hard a download is tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Necessity {
    /// No other backend can be used, so a failed download is retried.
    Required,
    /// QEMU can be used instead. The download gets one attempt, and none shortly after a failure.
    Optional,
}

/// Finds or downloads an executable of a supported version.
///
/// # Errors
/// [`ErrorKind::InvalidSetting`] if `FLEETBOX_CLOUD_HYPERVISOR` names an unusable file; otherwise the reason why the
/// download failed.
pub(crate) async fn cloud_hypervisor(
    paths: &Paths,
    necessity: Necessity,
    progress: &ProgressSink,
) -> Result<PathBuf> {
    // The user chose this file explicitly, so no other may silently replace it. An unusable file that merely happens to
    // be on PATH is skipped below.
    if let Some(configured) = env::path(env::CLOUD_HYPERVISOR) {
        return match check_usable(&configured).await {
            Ok(_) => Ok(configured),
            Err(reason) => Err(Error::new(
                ErrorKind::InvalidSetting,
                format!("cannot use FLEETBOX_CLOUD_HYPERVISOR={}", configured.display()),
            )
            .because(&reason)
            .hint(format!("point it at cloud-hypervisor v{VERSION}.0 or newer, or unset it"))),
        };
    }

    let mut installed_error = None;
    if let Some(installed) = executable::installed(NAME) {
        match check_usable(&installed).await {
            Ok(_) => return Ok(installed),
            Err(reason) => {
                progress.note(format!("ignoring {}: {reason}", installed.display()));
                installed_error = Some(cannot_run(&installed, &reason));
            }
        }
    }

    match ensure_downloaded(paths, pinned(Arch::host()), necessity, progress).await {
        // If a version is installed, the user needs to know why it is unusable, rather than that the host is offline.
        Err(error) if error.kind() == ErrorKind::Offline => Err(installed_error.unwrap_or(error)),
        downloaded => downloaded,
    }
}

/// The program's major version. Fails if the program is unusable.
pub(crate) async fn version_of(program: &Path) -> Result<u32> {
    check_usable(program).await.map_err(|reason| cannot_run(program, &reason))
}

fn cannot_run(program: &Path, reason: &str) -> Error {
    Error::new(ErrorKind::MonitorUnusable, format!("cannot run {}", program.display())).because(reason).hint(format!(
        "point FLEETBOX_CLOUD_HYPERVISOR at a working {NAME} v{VERSION}.0 or newer, or set FLEETBOX_BACKEND=qemu"
    ))
}

/// The executable that is already on this host, if any. It may turn out to be unusable.
pub(crate) fn find_without_download(paths: &Paths) -> Option<PathBuf> {
    let mut candidates = vec![paths.vmm(&file_name())];
    if let Ok(download_paths) = root::download_paths(paths) {
        candidates.push(download_paths.vmm(&file_name()));
    }
    let downloaded = candidates.into_iter().find(|file| file.is_file());

    // `installed` comes last, because it also finds a file on PATH that is not executable.
    env::path(env::CLOUD_HYPERVISOR)
        .or_else(|| which(NAME))
        .or(downloaded)
        .or_else(|| executable::installed(NAME))
}

fn file_name() -> String {
    format!("{NAME}-v{VERSION}.0-{}", Arch::host().debian())
}

/// Runs the program, and returns its major version if that is supported. The error is the reason why it is unusable.
async fn check_usable(program: &Path) -> std::result::Result<u32, String> {
    match parse_major_version(&executable::version_text(program).await?) {
        Some(version) if version >= VERSION => Ok(version),
        Some(version) => Err(format!("it is v{version}, older than v{VERSION}.0")),
        None => Err("it is not cloud-hypervisor".to_owned()),
    }
}

/// The major version: 53 for `cloud-hypervisor v53.0` and for `v53.0-12-gabcdef`.
fn parse_major_version(output: &str) -> Option<u32> {
    let rest = output.trim().strip_prefix("cloud-hypervisor v")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the path of the pinned release, after downloading it if this host does not have it yet.
async fn ensure_downloaded(
    paths: &Paths,
    pinned: PinnedProgram,
    necessity: Necessity,
    progress: &ProgressSink,
) -> Result<PathBuf> {
    // `vmm(name)` is the path of a file in the directory of downloaded VMMs. These two files only differ for the root
    // user in a state directory that other users can modify.
    let users_file = paths.vmm(&file_name());
    let download_paths = root::download_paths(paths)?;
    let file = download_paths.vmm(&file_name());

    // A download that could never run is pointless. The file may not exist yet, so check the mount of its closest
    // existing ancestor.
    if file.ancestors().find(|dir| dir.exists()).is_some_and(files::is_noexec) {
        return Err(cannot_run(&file, executable::NOEXEC));
    }
    if is_ready(&users_file, &file, pinned, progress)? {
        make_executable(&file)?;
        return Ok(file);
    }

    let settings = Settings::from_env()?;
    if settings.offline {
        let message = format!(
            "{NAME} v{VERSION}.0 is not installed on this host, and FLEETBOX_OFFLINE is set"
        );
        return Err(Error::new(ErrorKind::Offline, message).hint(ALTERNATIVES_HINT));
    }
    // Without this marker, a host that cannot reach the server would wait for the download to fail at every start. A
    // start that has no other backend ignores it, because giving up would only fail that start.
    let failure_marker = download_paths.vmm("given-up");
    if necessity == Necessity::Optional && is_recent(&failure_marker) {
        let message = format!("a recent attempt to fetch {NAME} failed");
        return Err(Error::new(ErrorKind::Download, message).hint(ALTERNATIVES_HINT));
    }

    make_private_dir(&download_paths.vmms())?;
    let waiting = || progress.note(format!("waiting for another process that is fetching {NAME}"));
    let download_lock = lock::lock(&download_paths.vmm("lock"), waiting).await?;
    // The previous owner of the lock may have completed the download.
    if is_ready(&users_file, &file, pinned, progress)? {
        return Ok(file);
    }

    let url = mirrored(pinned.url, settings.mirror.as_deref())?;
    progress.note(format!("fetching {NAME} v{VERSION}.0 from {url}"));
    progress.begin(Stage::Download);
    let target = file.clone();
    let sink = progress.clone();
    let outcome = work::run("fetch the VMM", move |cancel| {
        // The thread owns the lock, because it can outlive this future if the start is cancelled.
        let _lock = download_lock;
        download(&url, pinned.sha256, &target, necessity, &sink, cancel)
    })
    .await;

    let Err(error) = outcome else { return Ok(file) };
    if necessity == Necessity::Optional {
        write_atomic(&failure_marker, error.report().as_bytes())?;
    }
    Err(if error.hint_text().is_none() { error.hint(ALTERNATIVES_HINT) } else { error })
}

/// Downloads the executable, verifies it, and installs it as `target`. This blocks the thread.
fn download(
    url: &str,
    sha256: &str,
    target: &Path,
    necessity: Necessity,
    progress: &ProgressSink,
    cancel: &Cancel,
) -> Result<()> {
    let advance = |done, total| progress.advance(Stage::Download, done, total);
    let checksum = Checksum::Sha256(sha256.to_owned());
    let transfer = Transfer {
        url,
        checksum: Some(&checksum),
        allowed_urls: AllowedUrls::Any,
        missing_file_hint: ALTERNATIVES_HINT,
        part: target.with_added_extension("part"),
        part_record: target.with_added_extension("part.json"),
        bytes_max: BYTES_MAX,
        cancel,
        progress: &advance,
        check_head: &|_| Ok(()),
    };
    match necessity {
        Necessity::Required => with_retries(&transfer, cancel)?,
        Necessity::Optional => transfer.run().map_err(|failure| match failure {
            TransferFailure::Transient(error) | TransferFailure::Final(error) => error,
        })?,
    };
    install(&transfer.part, target)?;
    transfer.discard()
}

/// Whether `file` exists and may be run.
///
/// Root only runs a file whose checksum matches the published one. If root has no such file but the user does, it is
/// copied from `users_file`, which saves a download.
fn is_ready(
    users_file: &Path,
    file: &Path,
    pinned: PinnedProgram,
    progress: &ProgressSink,
) -> Result<bool> {
    if !user::is_privileged() {
        // `download` only gives a file this name after verifying it.
        return Ok(file.is_file());
    }
    // "Published" means that the file matches the pinned checksum.
    if root::is_published(file, pinned.sha256) {
        return Ok(true);
    }
    if users_file == file {
        return Ok(false);
    }
    let is_copied = root::copy_if_published(users_file, file, pinned.sha256)?;
    if !is_copied && users_file.exists() {
        progress.note(format!(
            "{} does not match the published {NAME} v{VERSION}.0: refusing to run it as root",
            users_file.display()
        ));
    }
    Ok(is_copied)
}

/// Makes a complete file executable and gives it its final name.
fn install(temporary: &Path, target: &Path) -> Result<()> {
    make_executable(temporary)?;
    nofollow::open_file(temporary, OFlags::RDONLY)
        .and_then(|file| file.sync_all())
        .and_then(|()| nofollow::rename(temporary, target))
        .map_err(|e| Error::io("create", target, e))
}

/// Lets every user run the file, because root's VMMs run as other users. The file's directory stays private.
fn make_executable(path: &Path) -> Result<()> {
    const MODE: u32 = 0o755;
    if path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o777 == MODE) {
        return Ok(());
    }
    nofollow::open_file(path, OFlags::RDONLY)
        .and_then(|file| file.set_permissions(std::fs::Permissions::from_mode(MODE)))
        .map_err(|e| Error::io("change the mode of", path, e))
}

/// Whether the marker of a failed download exists, and is too new for another attempt.
fn is_recent(marker: &Path) -> bool {
    let Ok(written) = marker.metadata().and_then(|metadata| metadata.modified()) else {
        return false;
    };
    written.elapsed().is_ok_and(|age| age < DOWNLOAD_RETRY_DELAY)
}

#[cfg(test)]
mod tests;
