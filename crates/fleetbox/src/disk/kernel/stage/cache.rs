//! Caches the results of *staging*, which prepares a caller's kernel and modules for a VM, in the state directory.
//! Examples are unpacked packages and merged modules.
//!
//! Each result is a directory named `FAMILY-VERSION`. The *family* is a hash of the source paths. The *version* is a
//! hash of their *stamp*, a text that changes whenever the sources do. A directory is never modified, so a changed
//! source simply gets a new one. A directory's access time records its last use, and decides when it is removed.

use std::fs::{File, FileTimes};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::digest::Sha256;
use crate::base::error::{Error, Result};
use crate::base::text::hex;
use crate::store::expiry;
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{create_staging_dir, write_json};
use crate::sys::nofollow;

/// Increment this when the content of the directories changes, so that an earlier release's directories are not used.
const LAYOUT_VERSION: u32 = 3;
/// How long after its last use a directory is kept if its source has changed. Nothing locks a directory, so it cannot
/// be removed at once: another start may still be reading it.
const OUTDATED_KEPT_FOR: Duration = Duration::from_mins(30);

/// Returns the directory for these sources and this stamp. If it does not exist yet, `fill` writes its content.
pub(in crate::disk::kernel) fn cached_dir(
    paths: &Paths,
    sources: &[&Path],
    stamp: &str,
    fill: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let short_hash = |text: String| hex(&Sha256::digest(text)[..12]);
    let family = short_hash(format!("{sources:?}"));
    let version = short_hash(format!("{LAYOUT_VERSION} {stamp}"));
    let dir = paths.modules().join(format!("{family}-{version}"));

    if !dir.exists() {
        // The current version is missing, so any other directory of this family is outdated.
        remove_unused(paths, Some(&family))?;
        let new_dir = create_staging_dir(&paths.modules())?;
        fill(new_dir.path())?;
        // There is no lock. If another process was faster, the rename fails and its directory is used. After any other
        // failure the directory is missing, which `mark_used` reports.
        if nofollow::rename(new_dir.path(), &dir).is_ok() {
            new_dir.keep();
        }
    }
    mark_used(&dir).map_err(|e| Error::io("create", &dir, e))?;
    Ok(dir)
}

fn mark_used(dir: &Path) -> io::Result<()> {
    File::open(dir)?.set_times(FileTimes::new().set_accessed(SystemTime::now()))
}

/// Like [`cached_dir`], for a value that is stored as JSON. `file_name` tells the values of one source apart.
pub(super) fn cached_value<T: Serialize + DeserializeOwned>(
    paths: &Paths,
    source: &Path,
    file_name: &str,
    stamp: &str,
    compute: impl Fn() -> Result<T>,
) -> Result<T> {
    let fill = |dir: &Path| write_json(&dir.join(file_name), &compute()?);
    let dir = cached_dir(paths, &[source, file_name.as_ref()], stamp, fill)?;
    match optional::read_json(&dir.join(file_name)) {
        Some(value) => Ok(value),
        // The cached file is unreadable, so do without it.
        None => compute(),
    }
}

/// Removes the directories that have not been used for a long time, and returns their paths. The directories of
/// `outdated_family`, whose source has changed, expire much sooner.
pub(crate) fn remove_unused(paths: &Paths, outdated_family: Option<&str>) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for name in optional::subdirectories(&paths.modules())? {
        let is_outdated = outdated_family.is_some_and(|family| name.starts_with(family));
        let kept_for = if is_outdated { OUTDATED_KEPT_FOR } else { expiry::UNUSED_LIMIT };
        let dir = paths.modules().join(name);
        if time_since_last_use(&dir).is_some_and(|age| age > kept_for) {
            optional::remove_dir_atomically(&dir)?;
            removed.push(dir);
        }
    }
    Ok(removed)
}

fn time_since_last_use(dir: &Path) -> Option<Duration> {
    let last_use = dir.metadata().ok()?.accessed().ok()?;
    last_use.elapsed().ok()
}
