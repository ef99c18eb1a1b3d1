//! Owns the cache of unpacked packages and merged modules.

use std::fs::File;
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
use crate::store::whole::{half_made_dir, write_json};
use crate::sys::nofollow;

/// Raise this when the content of a directory changes, so that those of an earlier release are made again.
const LAYOUT_VERSION: u32 = 3;
/// How long a directory stays after its source has changed.
const OUTDATED_KEPT_FOR: Duration = Duration::from_mins(30);

/// The directory for these sources. `fill` makes it, unless there is one with the same stamp.
pub(in crate::disk::kernel) fn cached_dir(
    paths: &Paths,
    sources: &[&Path],
    stamp: &str,
    fill: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let hash = |text: String| hex(&Sha256::digest(text)[..12]);
    let family = hash(format!("{sources:?}"));
    let version = hash(format!("{LAYOUT_VERSION} {stamp}"));
    let dir = paths.modules().join(format!("{family}-{version}"));
    if !dir.exists() {
        remove_unused(paths, Some(&family))?;
        let new = half_made_dir(&paths.modules())?;
        fill(new.path())?;
        // Another process may have been faster.
        if nofollow::rename(new.path(), &dir).is_ok() {
            new.keep();
        }
    }
    let used = File::open(&dir)
        .and_then(|dir| dir.set_times(std::fs::FileTimes::new().set_accessed(SystemTime::now())));
    used.map_err(|e| Error::io("create", &dir, e)).map(|()| dir)
}

/// The same for a value. `kind` tells the values of one source apart.
pub(super) fn cached_value<T: Serialize + DeserializeOwned>(
    paths: &Paths,
    source: &Path,
    kind: &str,
    stamp: &str,
    compute: impl Fn() -> Result<T>,
) -> Result<T> {
    let fill = |dir: &Path| write_json(&dir.join(kind), &compute()?);
    let dir = cached_dir(paths, &[source, kind.as_ref()], stamp, fill)?;
    optional::read_json(&dir.join(kind)).map_or_else(compute, Ok)
}

/// The source of the family `outdated` has changed.
pub(crate) fn remove_unused(paths: &Paths, outdated: Option<&str>) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for name in optional::subdirectories(&paths.modules())? {
        let kept = if outdated.is_some_and(|family| name.starts_with(family)) {
            OUTDATED_KEPT_FOR
        } else {
            expiry::UNUSED_LIMIT
        };
        let dir = paths.modules().join(name);
        if dir
            .metadata()
            .and_then(|it| it.accessed())
            .is_ok_and(|used| used.elapsed().is_ok_and(|age| age > kept))
        {
            optional::remove_whole_dir(&dir)?;
            removed.push(dir);
        }
    }
    Ok(removed)
}
