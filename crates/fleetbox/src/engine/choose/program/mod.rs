//! Owns finding cloud-hypervisor's executable: the named one, else the installed one, else the pinned release, which
//! is fetched once and checked. It must not start a VM with it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::OFlags;

use super::executable;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::{env, work};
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

/// After a failed fetch of a VMM that QEMU can replace, no start tries to fetch it again for this long.
const DOWNLOAD_RETRY_DELAY: Duration = Duration::from_hours(1);

mod root;

const NAME: &str = "cloud-hypervisor";
/// The oldest version that is used, and the version that is fetched. Older versions read a guest's qcow2 beyond its
/// clusters, and write it wrongly.
const VERSION: u32 = 53;
/// The maximum size of the program; a release has some megabytes.
const BYTES_MAX: u64 = 256 << 20;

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

/// How urgently cloud-hypervisor is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Necessity {
    /// No other backend can be used.
    Required,
    /// QEMU can be used instead: there is one attempt to fetch cloud-hypervisor, and not at every start.
    Optional,
}

/// Finds or fetches an executable of a supported version.
///
/// # Errors
/// [`ErrorKind::InvalidSetting`] if `FLEETBOX_CLOUD_HYPERVISOR` names no such executable; otherwise the reason why
/// it cannot be fetched.
pub(crate) async fn cloud_hypervisor(
    paths: &Paths,
    necessity: Necessity,
    progress: &ProgressSink,
) -> Result<PathBuf> {
    if let Some(named) = env::path(env::CLOUD_HYPERVISOR) {
        return match check_usable(&named).await {
            Ok(_) => Ok(named),
            Err(why) => Err(Error::new(
                ErrorKind::InvalidSetting,
                format!("cannot use FLEETBOX_CLOUD_HYPERVISOR={}", named.display()),
            )
            .because(&why)
            .hint(format!("point it at cloud-hypervisor v{VERSION}.0 or newer, or unset it"))),
        };
    }
    let mut unusable = None;
    if let Some(installed) = executable::installed(NAME) {
        match check_usable(&installed).await {
            Ok(_) => return Ok(installed),
            Err(why) => {
                progress.note(format!("ignoring {}: {why}", installed.display()));
                unusable = Some(cannot_run(&installed, &why));
            }
        }
    }
    let fetched = ensure_downloaded(paths, pinned(Arch::host()), necessity, progress).await;
    // That the host is offline must not hide a VMM that is installed.
    fetched
        .map_err(|error| unusable.filter(|_| error.kind() == ErrorKind::Offline).unwrap_or(error))
}

/// The major version of a program that can be used.
pub(crate) async fn version_of(program: &Path) -> Result<u32> {
    check_usable(program).await.map_err(|why| cannot_run(program, &why))
}

fn cannot_run(program: &Path, why: &str) -> Error {
    Error::new(ErrorKind::MonitorUnusable, format!("cannot run {}", program.display())).because(why).hint(format!(
        "point FLEETBOX_CLOUD_HYPERVISOR at a working {NAME} v{VERSION}.0 or newer, or set FLEETBOX_BACKEND=qemu"
    ))
}

/// The program that is on this host already. It is not checked.
pub(crate) fn find_without_download(paths: &Paths) -> Option<PathBuf> {
    let place = root::download_paths(paths).ok();
    let files = [Some(paths), place.as_ref()].into_iter().flatten();
    let file = files.map(|paths| paths.vmm(&file_name())).find(|file| file.is_file());
    env::path(env::CLOUD_HYPERVISOR)
        .or_else(|| which(NAME))
        .or(file)
        .or_else(|| executable::installed(NAME))
}

fn file_name() -> String {
    format!("{NAME}-v{VERSION}.0-{}", Arch::host().debian())
}

/// Checks that the file can be used, and returns its version. The error is the reason why not.
async fn check_usable(program: &Path) -> std::result::Result<u32, String> {
    match parse_major_version(&executable::version_text(program).await?) {
        Some(version) if version >= VERSION => Ok(version),
        Some(version) => Err(format!("it is v{version}, older than v{VERSION}.0")),
        None => Err("it is not cloud-hypervisor".to_owned()),
    }
}

/// The major version: 53 for `cloud-hypervisor v53.0` and for `v53.0-12-gabcdef`.
fn parse_major_version(said: &str) -> Option<u32> {
    let rest = said.trim().strip_prefix("cloud-hypervisor v")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

async fn ensure_downloaded(
    paths: &Paths,
    pinned: PinnedProgram,
    necessity: Necessity,
    progress: &ProgressSink,
) -> Result<PathBuf> {
    let theirs = paths.vmm(&file_name());
    let paths = &root::download_paths(paths)?;
    let file = paths.vmm(&file_name());
    if file.ancestors().find(|dir| dir.exists()).is_some_and(files::is_noexec) {
        return Err(cannot_run(&file, executable::NOEXEC));
    }
    if is_ready(&theirs, &file, pinned, progress)? {
        return make_executable(&file).map(|()| file.clone());
    }
    let settings = Settings::from_env()?;
    if settings.offline {
        let message = format!(
            "{NAME} v{VERSION}.0 is not installed on this host, and FLEETBOX_OFFLINE is set"
        );
        return Err(Error::new(ErrorKind::Offline, message).hint(ALTERNATIVES_HINT));
    }
    let given_up = paths.vmm("given-up");
    if necessity == Necessity::Optional && is_recent(&given_up) {
        let message = format!("a recent attempt to fetch {NAME} failed");
        return Err(Error::new(ErrorKind::Download, message).hint(ALTERNATIVES_HINT));
    }
    make_private_dir(&paths.vmms())?;
    let waiting = || progress.note(format!("waiting for another process that is fetching {NAME}"));
    let held = lock::lock(&paths.vmm("lock"), waiting).await?;
    if is_ready(&theirs, &file, pinned, progress)? {
        return Ok(file);
    }
    let url = mirrored(pinned.url, settings.mirror.as_deref())?;
    progress.note(format!("fetching {NAME} v{VERSION}.0 from {url}"));
    progress.begin(Stage::Download);
    let (target, sink) = (file.clone(), progress.clone());
    let outcome = work::run("fetch the VMM", move |cancel| {
        let _held = held;
        let advance = |done, total| sink.advance(Stage::Download, done, total);
        let checksum = Checksum::Sha256(pinned.sha256.to_owned());
        let transfer = Transfer {
            url: &url,
            checksum: Some(&checksum),
            allowed_urls: AllowedUrls::Any,
            if_aged: ALTERNATIVES_HINT,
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
        install(&transfer.part, &target)?;
        transfer.discard()
    })
    .await;
    match outcome {
        Ok(()) => Ok(file),
        Err(error) => {
            if necessity == Necessity::Optional {
                write_atomic(&given_up, error.report().as_bytes())?;
            }
            Err(if error.hint_text().is_none() { error.hint(ALTERNATIVES_HINT) } else { error })
        }
    }
}

/// Whether the file can be run. Root runs the published file only, which may have to be copied from the user's state
/// root.
fn is_ready(
    theirs: &Path,
    file: &Path,
    pinned: PinnedProgram,
    progress: &ProgressSink,
) -> Result<bool> {
    if !user::is_privileged() {
        return Ok(file.is_file());
    }
    if root::is_published(file, pinned.sha256) {
        return Ok(true);
    }
    if theirs == file {
        return Ok(false);
    }
    let taken = root::copy_if_published(theirs, file, pinned.sha256)?;
    if !taken && theirs.exists() {
        progress.note(format!(
            "{} does not match the published {NAME} v{VERSION}.0: refusing to run it as root",
            theirs.display()
        ));
    }
    Ok(taken)
}

const ALTERNATIVES_HINT: &str =
    "install cloud-hypervisor, point FLEETBOX_CLOUD_HYPERVISOR at it, or set FLEETBOX_BACKEND=qemu";

/// Makes a complete file executable and gives it its final name.
fn install(half: &Path, target: &Path) -> Result<()> {
    make_executable(half)?;
    nofollow::open_file(half, OFlags::RDONLY)
        .and_then(|file| file.sync_all())
        .and_then(|()| nofollow::rename(half, target))
        .map_err(|e| Error::io("create", target, e))
}

/// Lets every user run the file, because root's VMMs run as other users. Its directory is private.
fn make_executable(path: &Path) -> Result<()> {
    const MODE: u32 = 0o755;
    if path.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o777 == MODE) {
        return Ok(());
    }
    nofollow::open_file(path, OFlags::RDONLY)
        .and_then(|file| file.set_permissions(std::fs::Permissions::from_mode(MODE)))
        .map_err(|e| Error::io("change the mode of", path, e))
}

fn is_recent(path: &Path) -> bool {
    let age =
        path.metadata().and_then(|m| m.modified()).map(|at| SystemTime::now().duration_since(at));
    matches!(age, Ok(Ok(age)) if age < DOWNLOAD_RETRY_DELAY)
}

#[cfg(test)]
mod tests;
