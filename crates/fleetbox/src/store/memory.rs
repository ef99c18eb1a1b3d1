//! Tracks how much memory and how many vCPUs the VMs of a state directory have reserved, and which starts are waiting.
//! `engine/launch/admission/` uses this to decide whether another VM fits.
//!
//! Unrelated processes start VMs, and any of them may be killed. So each *reservation*, and each entry in the queue of
//! waiting starts, is a small file that only counts while some process holds a *share* in it, which is a shared lock.
//! The kernel releases the locks of a dead process, and the next [`Ledger::open`] removes its files.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::lock::{self, FileShare, Lock};
use super::paths::{self, Paths};
use crate::base::erased::json;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::model::spec::Name;
use crate::store::optional;

/// This process's share in the memory reservation of one VM. The starting process holds a share until the start is
/// over, and the *holder*, the background process that runs the VM, has another while the VM runs.
#[derive(Debug)]
pub(crate) struct Reservation {
    share: FileShare,
}

impl Reservation {
    pub(crate) fn path(&self) -> &Path {
        self.share.path()
    }

    /// Records the pid of the VM's holder. The memory that the VM already uses is measured on the holder's children.
    pub(crate) fn record_holder(&self, holder_pid: u32) -> Result<()> {
        let entry = MemoryEntry { holder: Some(holder_pid), ..MemoryEntry::read(self.path()) };
        overwrite(&self.share, &entry)
    }
}

/// Takes a share in a reservation, and creates the reservation if it does not exist. This takes no memory lock: the
/// holder calls it to join a reservation that its VM's start has already made.
pub(crate) fn hold(path: &Path, memory_mib: u32, cpus: u32) -> Result<Reservation> {
    let share = lock::share(path)?;
    let length = share.file().metadata().map_err(|e| Error::io("inspect", path, e))?.len();
    // An empty file was just created. An existing reservation keeps its content, which may include the holder's pid.
    if length == 0 {
        let entry = MemoryEntry { memory_mib: memory_mib.into(), cpus: cpus.into(), holder: None };
        overwrite(&share, &entry)?;
    }
    Ok(Reservation { share })
}

/// Replaces the file's content in place.
fn overwrite(share: &FileShare, value: &impl Serialize) -> Result<()> {
    let write_error = |e: std::io::Error| Error::io("write", share.path(), e);
    let content = json::to_vec(value).map_err(|e| write_error(std::io::Error::other(e)))?;
    // A rename would replace the file that the shares are locks on, and truncating would show concurrent readers an
    // empty file. No old bytes remain, because a later value is never shorter.
    share.file().write_all_at(&content, 0).map_err(write_error)
}

/// The content of a reservation's file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryEntry {
    pub memory_mib: u64,
    pub cpus: u64,
    /// The pid of the holder, which is the parent of the VM's VMM, once the VM has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<u32>,
}

impl MemoryEntry {
    /// Reads a reservation. If the file is unreadable or is just being written, all values are 0 or `None`.
    fn read(path: &Path) -> Self {
        optional::read_json(path).or_else(|| Self::read_legacy(path)).unwrap_or_default()
    }

    /// Reads a reservation that a holder from release 1d7dc80 wrote, as lines such as `mib=1024`.
    fn read_legacy(path: &Path) -> Option<Self> {
        let Ok(Some(bytes)) = optional::read(path) else { return None };
        let text = String::from_utf8(bytes).ok()?;
        let number_after = |key: &str| -> Option<u64> {
            text.lines().find_map(|line| line.strip_prefix(key)?.parse().ok())
        };
        let holder = number_after("holder=").and_then(|pid| u32::try_from(pid).ok());
        Some(Self { memory_mib: number_after("mib=")?, cpus: number_after("cpus=")?, holder })
    }
}

/// This process's position in the queue of waiting starts. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct QueueTurn {
    pub number: u64,
    _share: FileShare,
}

/// An entry in the queue, as any process sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaitingStart {
    pub number: u64,
    /// Set if an existing cluster is waiting to add members. Its running VMs will not stop in order to make room.
    pub cluster: Option<Name>,
}

/// An active reservation, as any process sees it. Unlike a [`Reservation`], this does not keep it active.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ActiveReservation {
    pub cluster: Name,
    pub vm: Name,
    pub entry: MemoryEntry,
}

/// All active reservations and the queue. It holds the memory lock, so no other process can reserve memory or join the
/// queue while it exists.
pub(crate) struct Ledger {
    paths: Paths,
    /// The active reservations.
    pub promises: Vec<ActiveReservation>,
    /// The waiting starts, in order of arrival.
    pub queue: Vec<WaitingStart>,
    _lock: Lock,
}

impl Ledger {
    /// Takes the memory lock, and reads the reservations and the queue. This blocks, but the lock is only ever held for
    /// an instant.
    pub(crate) fn open(paths: &Paths) -> Result<Self> {
        let lock = lock::lock_briefly(&paths.memory_lock())?;

        let mut promises = Vec::new();
        let mut queue = Vec::new();
        for path in files(paths)? {
            // A file without shares was left by a dead process, and this check removes it.
            if !lock::is_shared(&path)? {
                continue;
            }
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if let Some(number) = paths::parse_turn_number(&name) {
                let cluster = optional::read_json::<Option<Name>>(&path).flatten();
                queue.push(WaitingStart { number, cluster });
            } else if let Some((cluster, vm)) = paths::parse_reservation_name(&name) {
                promises.push(ActiveReservation { cluster, vm, entry: MemoryEntry::read(&path) });
            }
        }
        queue.order_by_key(|waiting| waiting.number);

        Ok(Self { paths: paths.clone(), promises, queue, _lock: lock })
    }

    /// Whether that VM already has a reservation.
    pub(crate) fn has(&self, cluster: &Name, vm: &Name) -> bool {
        self.promises.iter().any(|promise| promise.cluster == *cluster && promise.vm == *vm)
    }

    /// Makes a new reservation. The caller has checked against this ledger that the VM fits, and the ledger's lock
    /// keeps another start from taking the same memory in between.
    pub(crate) fn reserve(
        &self,
        cluster: &Name,
        vm: &Name,
        memory_mib: u32,
        cpus: u32,
    ) -> Result<Reservation> {
        hold(&self.paths.memory_of(cluster, vm), memory_mib, cpus)
    }

    /// Cancels a claim so that a start can use its memory. Returns the claim's size in MiB, or 0 if it no longer
    /// exists.
    ///
    /// A *claim* reserves memory for a start that has chosen this host but has not arrived yet. It is stored as a
    /// reservation whose cluster and VM are both called `name`. The start cancels it on arrival, or its own claim would
    /// count against it.
    pub(crate) fn take_claim(&mut self, name: &Name) -> Result<u64> {
        let is_claim =
            |promise: &ActiveReservation| promise.cluster == *name && promise.vm == *name;
        let Some(position) = self.promises.iter().position(is_claim) else { return Ok(0) };
        // The claim's owner still holds a share, so the file must be removed explicitly.
        optional::remove_file(&self.paths.memory_of(name, name))?;
        Ok(self.promises.remove(position).entry.memory_mib)
    }

    /// Joins the end of the queue. `cluster` is set if an existing cluster is waiting to add members.
    pub(crate) fn queue_up(&self, cluster: Option<&Name>) -> Result<QueueTurn> {
        let number = self.queue.last().map_or(1, |last| last.number + 1);
        let share = lock::share(&self.paths.memory_turn(number))?;
        overwrite(&share, &cluster)?;
        Ok(QueueTurn { number, _share: share })
    }
}

/// Removes the files of dead processes, and returns their paths.
pub(crate) fn sweep(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for path in files(paths)? {
        // The check itself removes a file without shares.
        if !lock::is_shared(&path)? {
            removed.push(path);
        }
    }
    Ok(removed)
}

fn files(paths: &Paths) -> Result<Vec<PathBuf>> {
    let dir = paths.memory();
    Ok(optional::entries(&dir)?.into_iter().map(|entry| entry.path()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    fn root() -> (tempfile::TempDir, Paths) {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(dir.path()).unwrap();
        (dir, paths)
    }

    #[test]
    fn a_reservation_is_there_until_the_last_share_goes() {
        let (_dir, paths) = root();
        let web = name("web");
        let cluster = name("shop");
        let start = Ledger::open(&paths).unwrap().reserve(&cluster, &web, 1024, 2).unwrap();
        let holder = hold(start.path(), 1024, 2).unwrap();
        start.record_holder(7).unwrap();
        drop(start);
        let ledger = Ledger::open(&paths).unwrap();
        assert!(ledger.has(&cluster, &web) && !ledger.has(&web, &cluster));
        assert_eq!(
            ledger.promises[0].entry,
            MemoryEntry { memory_mib: 1024, cpus: 2, holder: Some(7) }
        );
        drop(ledger);
        drop(holder);
        assert!(Ledger::open(&paths).unwrap().promises.is_empty());
        assert_eq!(files(&paths).unwrap(), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_holder_takes_it_anew_if_it_is_gone() {
        let (_dir, paths) = root();
        let web = name("web");
        let cluster = name("shop");
        // The starting process died after its reservation, before the holder had a share in it.
        let start = Ledger::open(&paths).unwrap().reserve(&cluster, &web, 1024, 2).unwrap();
        let path = start.path().to_owned();
        drop(start);
        assert!(!path.exists());
        let held = hold(&path, 512, 1).unwrap();
        let entries = |ledger: Ledger| -> Vec<MemoryEntry> {
            ledger.promises.iter().map(|promise| promise.entry).collect()
        };
        let entry = MemoryEntry { memory_mib: 512, cpus: 1, holder: None };
        assert_eq!(entries(Ledger::open(&paths).unwrap()), [entry]);
        assert!(Ledger::open(&paths).unwrap().has(&cluster, &web));
        drop(held);
        assert_eq!(entries(Ledger::open(&paths).unwrap()), []);
    }

    #[test]
    fn the_queue_is_in_the_order_of_coming_and_what_the_dead_left_is_not_in_it() {
        let (_dir, paths) = root();
        let queue_up = |who: Option<&Name>| Ledger::open(&paths).unwrap().queue_up(who).unwrap();
        let node = name("node");
        let turns: Vec<QueueTurn> =
            (0..11).map(|at| queue_up((at == 3).then_some(&node))).collect();
        let queue = Ledger::open(&paths).unwrap().queue;
        let expected: Vec<WaitingStart> = (1..=11)
            .map(|number| WaitingStart { number, cluster: (number == 4).then(|| node.clone()) })
            .collect();
        assert_eq!(queue, expected);
        drop(turns);
        std::fs::write(paths.memory_turn(3), "").unwrap();
        std::fs::write(paths.memory_of(&name("a"), &name("b")), "{}").unwrap();
        let ledger = Ledger::open(&paths).unwrap();
        assert!(ledger.queue.is_empty() && ledger.promises.is_empty());
        assert_eq!(files(&paths).unwrap(), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_sweep_leaves_what_is_held() {
        let (_dir, paths) = root();
        let held = hold(&paths.memory_of(&name("a"), &name("a")), 512, 1).unwrap();
        let left = paths.memory_of(&name("b"), &name("b"));
        std::fs::write(&left, "{}").unwrap();
        assert_eq!(sweep(&paths).unwrap(), [left]);
        assert!(held.path().exists());
    }

    #[test]
    fn the_memory_of_a_holder_of_1d7dc80_counts() {
        let (dir, _) = root();
        let path = dir.path().join("web.web");
        std::fs::write(&path, "mib=1024\ncpus=2\nholder=7\n").unwrap();
        let expected = MemoryEntry { memory_mib: 1024, cpus: 2, holder: Some(7) };
        assert_eq!(MemoryEntry::read(&path), expected);
    }
}
