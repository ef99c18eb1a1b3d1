//! Owns [`Snapshot`], the list of saved machines, and their removal. `save` owns saving, `waiter` the helper that waits
//! in the guest, `maker` the facts that a snapshot depends on. It must not restore a machine: restoring is a start,
//! which `launch` owns.

pub(crate) mod given_up;
pub(crate) mod maker;
mod save;
mod waiter;

use std::borrow::Cow;
use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::OFlags;

pub(crate) use self::save::{SaveSource, link_fixtures, link_into_member, save};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::nearest;
use crate::base::untrusted::credentials::without_credentials;
use crate::base::{env, timeouts};
use crate::engine::images::layer;
use crate::model::record::SnapshotRecord;
use crate::model::spec::Name;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::snapshot::FORMAT;
use crate::store::whole::{GONE, HALF_MADE};
use crate::store::{lock, optional};
use crate::sys::nofollow;

/// Saved machines: the disk, memory and processors of one running VM, or of all members of a cluster at one instant.
/// Any number of VMs can be forked from a snapshot, at once and in any process. Each has an identity of its own, as
/// [`VmBuilder::warm`](crate::VmBuilder::warm) describes.
///
/// A snapshot stays in the state root until it is [removed](Snapshot::remove). If all snapshots and image layers
/// together take more than `FLEETBOX_CACHE_GIB`, the least recently used ones are removed, too. A forked VM needs the
/// snapshot only until the VM is stopped for the first time. Only the same version of the same monitor can restore a
/// snapshot's memory, on a processor and kernel of the same kind. Elsewhere a fork boots from the snapshot's disks, as
/// after a power cut, and a [note](crate::Progress::Note) says why.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::Vm;
///
/// let vm = Vm::start("web").await?;
/// vm.command("apt-get").args(["install", "-y", "nginx"]).sudo().run().await?;
/// let installed = vm.snapshot("nginx").await?;
/// let (a, b) = tokio::try_join!(installed.fork("a")?.start(), installed.fork("b")?.start())?;
/// # drop((a, b));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Snapshot {
    name: String,
    paths: SnapshotPaths,
    record: SnapshotRecord,
    golden: bool,
    /// Whether a fork may boot if the memory cannot be restored.
    pub(crate) may_boot: bool,
}

impl Snapshot {
    /// Finds the snapshot with that name.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is none, with the most similar name as hint; [`ErrorKind::InvalidName`];
    /// [`ErrorKind::SnapshotUnusable`] if its record cannot be read.
    pub fn find(name: &str) -> Result<Self> {
        let name = Name::new(name)?;
        let paths = Paths::from_env()?;
        let dir = paths.snapshot(&name);
        match SnapshotRecord::read(&dir)? {
            Some(record) => Ok(Self::of(name.to_string(), dir, record, false)),
            None => Err(not_found(&paths, &name)),
        }
    }

    pub(crate) fn of(
        name: String,
        paths: SnapshotPaths,
        record: SnapshotRecord,
        golden: bool,
    ) -> Self {
        Self { name, paths, record, golden, may_boot: true }
    }

    pub(crate) fn record(&self) -> &SnapshotRecord {
        &self.record
    }

    /// The snapshot's name. For a golden machine this is the key by which warm starts find it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether warm starts made this snapshot for themselves. Such a snapshot cannot be forked by name.
    #[must_use]
    pub fn is_golden(&self) -> bool {
        self.golden
    }

    /// The names that the saved machines had, in the order of their addresses.
    #[must_use]
    pub fn members(&self) -> Vec<&str> {
        self.record.members.iter().map(|member| member.record.name.as_str()).collect()
    }

    /// The cluster that the snapshot was made of, if the snapshot has all its members.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        self.record.cluster.as_ref().map(Name::as_str)
    }

    /// The image of the first machine, as the caller named it, without the credentials of a URL.
    #[must_use]
    pub fn image(&self) -> Cow<'_, str> {
        let first = self.record.members.first();
        without_credentials(first.map_or("", |member| &member.record.spec.image))
    }

    /// The time at which the snapshot was made, in RFC 3339 form and in UTC.
    #[must_use]
    pub fn created_at(&self) -> &str {
        &self.record.created_at
    }

    /// The time at which the snapshot was made, or at which a VM was last made from it.
    #[must_use]
    pub fn last_used(&self) -> SystemTime {
        last_used(&self.paths)
    }

    /// The space that the snapshot takes on the host's disk, in bytes. This includes files that it shares with others.
    ///
    /// # Errors
    /// [`ErrorKind::Io`].
    pub fn disk_bytes(&self) -> Result<u64> {
        disk_bytes(self.paths.dir(), &mut HashSet::new())
    }

    /// Removes the snapshot. VMs that were forked from it and have been stopped since do not need it.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] while a VM runs that was restored from it, because that VM still uses the snapshot's
    /// memory.
    pub fn remove(&self) -> Result<()> {
        remove(&self.paths)
    }
}

/// Lists all snapshots of this state root: those with a name, then the golden machines. If the record of a snapshot
/// with a name cannot be read, the list has the error in its place. Golden machines that cannot be used are left
/// out. [`unusable`](crate::unusable) has both.
///
/// # Errors
/// The state root itself cannot be read.
///
/// ```no_run
/// # fn example() -> fleetbox::Result<()> {
/// for snapshot in fleetbox::snapshots()? {
///     let snapshot = snapshot?;
///     println!("{} {} bytes", snapshot.name(), snapshot.disk_bytes()?);
/// }
/// # Ok(())
/// # }
/// ```
pub fn snapshots() -> Result<Vec<Result<Snapshot>>> {
    let paths = Paths::from_env()?;
    let mut found = all(&paths.snapshots(), false)?;
    found.extend(all(&paths.goldens(), true)?);
    Ok(found)
}

fn all(dir: &Path, golden: bool) -> Result<Vec<Result<Snapshot>>> {
    let mut found = Vec::new();
    for name in optional::subdirectories(dir)? {
        let paths = SnapshotPaths::at(dir.join(&name));
        match read(&paths, golden) {
            Ok(Some(record)) => found.push(Ok(Snapshot::of(name, paths, record, golden))),
            Err(e) if !golden => found.push(Err(e)),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(found)
}

/// The record of a snapshot. That of a golden machine is an error, too, if no warm start can use it any more.
pub(crate) fn read(paths: &SnapshotPaths, golden: bool) -> Result<Option<SnapshotRecord>> {
    let record = SnapshotRecord::read(paths)?;
    let Some(saved) = record.as_ref().filter(|_| golden) else { return Ok(record) };
    let why = if saved.format < FORMAT.newest {
        "an earlier release made it"
    } else if saved.members.iter().any(|member| member.record.check_base_image().is_err()) {
        "its image was changed or removed"
    } else if !saved.members.iter().all(|member| maker::is_installed(&member.maker)) {
        "its monitor was changed or removed"
    } else {
        return Ok(record);
    };
    let message = format!("the golden machine {} cannot be used", paths.dir().display());
    Err(Error::new(ErrorKind::SnapshotUnusable, message)
        .because(why)
        .hint("`fleetbox prune` removes it"))
}

/// Removes golden machines that this release cannot use. Another release may, so they stay until they were not used for a
/// while.
pub(crate) fn remove_unusable_goldens(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for name in optional::subdirectories(&paths.goldens())? {
        let saved = SnapshotPaths::at(paths.goldens().join(name));
        let unused =
            last_used(&saved).elapsed().is_ok_and(|age| age > timeouts::FOREIGN_GOLDEN_LEFT);
        if !unused || read(&saved, true).is_ok() {
            continue;
        }
        match remove(&saved) {
            Err(e) if e.kind() == ErrorKind::Conflict => {}
            gone => {
                gone?;
                removed.push(saved.dir().to_owned());
            }
        }
    }
    Ok(removed)
}

pub(crate) fn not_found(paths: &Paths, name: &Name) -> Error {
    let known = optional::subdirectories(&paths.snapshots()).unwrap_or_default();
    let hint = match nearest(name.as_str(), known.iter().map(String::as_str)) {
        Some(nearest) => format!("did you mean {nearest}? `fleetbox snapshot ls` shows all"),
        None => "`fleetbox snapshot ls` shows all".to_owned(),
    };
    Error::new(ErrorKind::NotFound, format!("no snapshot named \"{name}\"")).hint(hint)
}

/// Marks the snapshot as used now.
pub(crate) fn touch(paths: &SnapshotPaths) -> Result<()> {
    let path = paths.used();
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let touched =
        nofollow::open_file(&path, flags).and_then(|file| file.set_modified(SystemTime::now()));
    touched.map_err(|e| Error::io("write", &path, e))
}

pub(crate) fn last_used(paths: &SnapshotPaths) -> SystemTime {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified());
    modified(&paths.used()).or_else(|_| modified(&paths.record())).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// The space that the directory's files take, in bytes. A file with several names counts once.
pub(crate) fn disk_bytes(dir: &Path, seen: &mut HashSet<(u64, u64)>) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))?.flatten() {
        let Ok(metadata) = entry.path().symlink_metadata() else { continue };
        if metadata.is_dir() {
            bytes += disk_bytes(&entry.path(), seen)?;
        } else if seen.insert((metadata.dev(), metadata.ino())) {
            bytes += metadata.blocks() * 512;
        }
    }
    Ok(bytes)
}

/// Removes a snapshot that is not in use. Its directory is renamed first, so that a kill leaves no half of a snapshot.
pub(crate) fn remove(paths: &SnapshotPaths) -> Result<()> {
    let dir = paths.dir();
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut taken = Vec::new();
    for vm in optional::subdirectories(dir)?.iter().filter_map(|vm| Name::new(vm).ok()) {
        let memory = paths.member(&vm).memory();
        if memory.exists() {
            let Some(lock) = lock::try_lock(&memory)? else { return Err(in_use(&name)) };
            taken.push(lock);
        }
    }
    optional::remove_whole_dir(dir)
}

fn in_use(name: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("the snapshot {name} is in use"))
        .hint("machines that came from it run on its memory: stop them first")
}

/// If `FLEETBOX_CACHE_GIB` is set, removes snapshots and image layers until they take no more than that together. The
/// least recently used ones go first. Those in use, layers with a name, snapshots whose records cannot be read,
/// and the new entry `made` stay.
pub(crate) fn keep_within_budget(paths: &Paths, made: &Path) -> Result<()> {
    let Some(budget_bytes) = env::cache_bytes()? else { return Ok(()) };
    let mut kept = Vec::new();
    for (dir, golden) in [(paths.snapshots(), false), (paths.goldens(), true)] {
        for name in optional::subdirectories(&dir)? {
            let saved = SnapshotPaths::at(dir.join(name));
            let may_go = golden || SnapshotRecord::read(&saved).is_ok();
            kept.push((last_used(&saved), saved.dir().to_owned(), may_go, ReplaceableEntry::Saved));
        }
    }
    let layers = layer::kept(paths).into_iter();
    kept.extend(layers.map(|(dir, used, may_go)| (used, dir, may_go, ReplaceableEntry::Layer)));
    kept.sort_by_key(|(used, ..)| std::cmp::Reverse(*used));
    let (mut seen, mut bytes) = (HashSet::new(), 0);
    for (_, dir, may_go, kind) in kept {
        bytes += disk_bytes(&dir, &mut seen)?;
        if bytes <= budget_bytes || dir == made || !may_go {
            continue;
        }
        match kind {
            ReplaceableEntry::Saved => match remove(&SnapshotPaths::at(dir)) {
                Err(e) if e.kind() == ErrorKind::Conflict => {}
                removed => removed?,
            },
            ReplaceableEntry::Layer => layer::evict(paths, &dir)?,
        }
    }
    Ok(())
}

/// A kind of cache entry that can be made again.
enum ReplaceableEntry {
    Saved,
    Layer,
}

/// Removes what killed processes left of snapshots that they were making or removing. A half-made snapshot stays while
/// it is so new that a process may still work on it.
pub(crate) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_old = optional::is_older(&entry.path(), timeouts::SNAPSHOT_LEFT);
        if name.starts_with(GONE) || (name.starts_with(HALF_MADE) && is_old) {
            optional::remove_dir(&entry.path())?;
            removed.push(entry.path());
        }
    }
    Ok(removed)
}

/// The text of the helper that waits in guests. A golden machine made with another version of it is not used.
pub(crate) fn waiter_program() -> &'static str {
    waiter::PROGRAM
}
