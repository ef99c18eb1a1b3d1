//! Owns file locks of the kernel (flock(2)). The kernel releases the locks of a killed process, so no stale lock is
//! left behind. It must not store anything in the locked files.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::OFlags;

use crate::base::absent::absent_is_none;
use crate::base::error::{Error, ErrorKind, Result};
use crate::store::optional;
use crate::sys::nofollow;

/// How long a lock is waited for before the user is told: most have it for an instant.
const QUIET_WAIT: Duration = Duration::from_millis(200);

/// A lock that this process has, exclusive or shared. It is released when this is dropped or the process exits.
#[derive(Debug)]
pub(crate) struct Lock {
    file: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough: a process that is forked at this moment has the descriptor, too, and with it
        // the lock, until it executes its program.
        drop(self.file.unlock());
    }
}

/// How often the directory of a lock file is made again because other processes remove it.
const ATTEMPTS_MAX: usize = 100;

/// Opens the lock file, and makes its directory again if a cleanup has just removed it.
fn open_lock_file(path: &Path) -> Result<File> {
    // A shared lock needs the right to read where locks go over the network (flock(2), NFS).
    let open = || nofollow::open_file(path, OFlags::RDWR | OFlags::CREATE);
    let is_without_dir =
        |e: &io::Error| matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
    let mut opened = open();
    for _ in 0..ATTEMPTS_MAX {
        if !opened.as_ref().is_err_and(is_without_dir) {
            break;
        }
        if let Some(dir) = path.parent() {
            super::whole::make_private_dir(dir)?;
        }
        opened = open();
    }
    opened.map_err(|e| Error::io("open lock", path, e))
}

/// Whether the locked file is still the one at `path`. The previous owner of the lock may have removed the file, and
/// then a lock on it protects nothing.
fn is_current(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.metadata()) {
        (Ok(ours), Ok(there)) => (ours.dev(), ours.ino()) == (there.dev(), there.ino()),
        _ => false,
    }
}

/// Takes the lock, unless another process has it.
pub(crate) fn try_lock(path: &Path) -> Result<Option<Lock>> {
    loop {
        let file = open_lock_file(path)?;
        match file.try_lock() {
            Ok(()) if is_current(&file, path) => return Ok(Some(Lock { file })),
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(e)) => return Err(Error::io("lock", path, e)),
        }
    }
}

/// Takes a shared lock on an existing file. Other processes may share it. Returns `None` if another process has it
/// exclusively.
pub(crate) fn try_share(path: &Path) -> Result<Option<Lock>> {
    let file = nofollow::open_file(path, OFlags::RDONLY).map_err(|e| Error::io("open", path, e))?;
    match file.try_lock_shared() {
        Ok(()) if is_current(&file, path) => Ok(Some(Lock { file })),
        Ok(()) | Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(e)) => Err(Error::io("lock", path, e)),
    }
}

/// Waits for a lock that is only ever held for an instant. It blocks the thread.
pub(crate) fn lock_briefly(path: &Path) -> Result<Lock> {
    Ok(Lock { file: wait_for_lock(path, File::lock)? })
}

/// Opens the lock file and waits for a lock on it, again if the file was removed meanwhile.
fn wait_for_lock(path: &Path, lock: fn(&File) -> io::Result<()>) -> Result<File> {
    loop {
        let file = open_lock_file(path)?;
        lock(&file).map_err(|e| Error::io("lock", path, e))?;
        if is_current(&file, path) {
            return Ok(file);
        }
    }
}

/// Waits for the lock without blocking the runtime. `waiting` is called once if that takes a while. If the
/// future is dropped while it waits, a thread keeps waiting in the kernel, and releases the lock as soon as it gets it.
pub(crate) async fn lock(path: &Path, waiting: impl FnOnce()) -> Result<Lock> {
    if let Some(lock) = try_lock(path)? {
        return Ok(lock);
    }
    let path = path.to_owned();
    // Not the runtime's own thread: a runtime ends only when all its threads have, and this one may wait for long. A lock
    // that nobody receives is dropped, and so released.
    let (sender, mut locked) = tokio::sync::oneshot::channel();
    let wait = move || drop(sender.send(lock_briefly(&path)));
    std::thread::Builder::new().name("lock".to_owned()).spawn(wait).map_err(|e| {
        Error::new(ErrorKind::Internal, "cannot start a thread that waits for a lock").source(e)
    })?;
    // A process that only looks for leftovers has the lock for an instant, which is not worth a word.
    let soon = tokio::time::timeout(QUIET_WAIT, &mut locked).await;
    let locked = if let Ok(locked) = soon {
        locked
    } else {
        waiting();
        locked.await
    };
    locked.map_err(|e| {
        Error::new(ErrorKind::Internal, "the thread that waits for a lock died").source(e)
    })?
}

/// A share in a file. The file counts as in use while any process has a share in it. The last sharer removes the file
/// when it drops its share; if it died, [`is_shared`] removes the file.
#[derive(Debug)]
pub(crate) struct FileShare {
    file: File,
    path: PathBuf,
}

/// Takes a share, and makes the file if it does not exist. It waits only while another process checks the file with
/// [`is_shared`].
pub(crate) fn share(path: &Path) -> Result<FileShare> {
    Ok(FileShare { file: wait_for_lock(path, File::lock_shared)?, path: path.to_owned() })
}

/// Whether any process has a share in the file. A file without shares is removed. A file whose locks cannot be read is
/// treated as in use.
pub(crate) fn is_shared(path: &Path) -> Result<bool> {
    let file = match absent_is_none(nofollow::open_file(path, OFlags::RDWR)) {
        Ok(Some(file)) => file,
        Ok(None) => return Ok(false),
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(true),
        Err(e) => return Err(Error::io("open lock", path, e)),
    };
    match file.try_lock() {
        Ok(()) => remove_locked(&file, path).map(|()| false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(e)) => Err(Error::io("lock", path, e)),
    }
}

/// Removes the locked file, unless another file has taken its place.
fn remove_locked(file: &File, path: &Path) -> Result<()> {
    if is_current(file, path) { optional::remove_file(path) } else { Ok(()) }
}

impl FileShare {
    /// Whether the file is still at its path.
    pub(crate) fn is_current(&self) -> bool {
        is_current(&self.file, &self.path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

impl Drop for FileShare {
    fn drop(&mut self) {
        // If another process has a share, `try_lock` fails and releases this share, because flock(2) releases the old
        // lock before it takes a new one. If the removal fails, the next call of `is_shared` removes the file.
        if self.file.try_lock().is_ok() {
            drop(remove_locked(&self.file, &self.path));
        }
        // A process that is forked at this moment also has the descriptor until it executes its program.
        drop(self.file.unlock());
    }
}

/// Returns when a thread or process waits in the kernel for the lock on that file. `/proc/locks` marks a waiter with an
/// arrow (`proc_locks(5)`).
#[cfg(test)]
pub(crate) fn until_waited_for(path: &Path) {
    let inode = format!(":{} ", path.metadata().unwrap().ino());
    let began = std::time::Instant::now();
    loop {
        // macOS does not tell. The caller then tests whichever order the threads happen to take.
        let Some(locks) = absent_is_none(std::fs::read_to_string("/proc/locks")).unwrap() else {
            return;
        };
        if locks.lines().any(|line| line.contains(" -> FLOCK ") && line.contains(&inode)) {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(30), "nobody waits: {locks}");
        std::thread::yield_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_ends_while_a_lock_that_nobody_wants_any_more_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.lock");
        let held = try_lock(&path).unwrap().unwrap();
        let began = std::time::Instant::now();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let late = runtime.block_on(async {
            tokio::time::timeout(Duration::from_millis(50), lock(&path, || ())).await
        });
        assert!(late.is_err());
        drop(runtime);
        assert!(began.elapsed() < Duration::from_secs(30));
        drop(held);
        // The thread that waits gets the lock, and gives it back.
        open_lock_file(&path).unwrap().lock().unwrap();
    }

    #[test]
    fn a_share_counts_until_the_last_is_dropped_and_takes_the_file_along() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shares/web");
        let first = share(&path).unwrap();
        let second = share(&path).unwrap();
        assert!(is_shared(&path).unwrap());
        drop(first);
        assert!(is_shared(&path).unwrap() && path.exists());
        drop(second);
        assert!(!path.exists() && !is_shared(&path).unwrap());
    }

    #[test]
    fn a_share_left_by_the_dead_is_none_and_goes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web");
        std::fs::write(&path, "4096").unwrap();
        assert!(!is_shared(&path).unwrap());
        assert!(!path.exists());
    }

    #[test]
    fn shares_taken_and_dropped_side_by_side_are_never_in_a_file_that_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        let held = share(&path).unwrap();
                        assert!(is_shared(&path).unwrap());
                        assert!(is_current(held.file(), &path));
                    }
                });
            }
        });
        assert!(!path.exists());
    }

    #[test]
    fn a_second_taker_is_refused_until_the_first_drops() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let first = try_lock(&path).unwrap();
        assert!(first.is_some());
        assert!(try_lock(&path).unwrap().is_none());
        drop(first);
        assert!(try_lock(&path).unwrap().is_some());
    }

    #[test]
    fn a_dropped_lock_is_free_while_a_forked_process_has_its_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        for take in [try_lock, try_share] {
            let lock = take(&path).unwrap().unwrap();
            let _inherited = lock.file.try_clone().unwrap();
            drop(lock);
            assert!(try_lock(&path).unwrap().is_some());
        }
    }

    #[test]
    fn a_lock_on_a_removed_file_is_not_taken_for_the_lock() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("cluster");
        std::fs::create_dir(&dir).unwrap();
        let path = dir.join("lock");
        let first = try_lock(&path).unwrap().unwrap();
        let waiter = std::thread::spawn({
            let path = path.clone();
            move || lock_briefly(&path).unwrap()
        });
        until_waited_for(&path);
        std::fs::remove_dir_all(&dir).unwrap();
        drop(first);
        let second = waiter.join().unwrap();
        assert!(is_current(&second.file, &path));
        assert!(try_lock(&path).unwrap().is_none());
    }
}
