//! Coordinates processes through kernel file locks (flock(2)). The kernel releases the locks of a killed process, so a
//! lock never goes stale. Nothing here stores data in the locked files.
//!
//! A [`Lock`] keeps other processes out. A [`FileShare`] is a shared lock that works like a reference count: the file
//! means "in use" while any process holds a share, and is removed after the last share is gone.
//!
//! Lock files can be removed at any time, for example together with their cluster. A lock on a removed file protects
//! nothing, because the next process creates a new file at the same path. So after taking a lock, these functions check
//! that the file is still at its path.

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

/// How long to wait for a lock before telling the user. Most locks are only held for an instant.
const QUIET_WAIT: Duration = Duration::from_millis(200);

/// An exclusive or shared lock that this process holds. It is released when it is dropped or the process exits.
#[derive(Debug)]
pub(crate) struct Lock {
    file: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing the file is not enough. If another thread has just forked, the child shares the descriptor, and would
        // keep the lock alive until it executes its program.
        drop(self.file.unlock());
    }
}

/// How many times a lock file's directory is recreated while other processes keep removing it.
const ATTEMPTS_MAX: usize = 100;

/// Opens the lock file, and creates it and its directory if necessary.
fn open_lock_file(path: &Path) -> Result<File> {
    // On NFS, a shared lock requires a file that is open for reading (flock(2)), so write access alone is not enough.
    let open = || nofollow::open_file(path, OFlags::RDWR | OFlags::CREATE);
    let is_dir_missing =
        |e: &io::Error| matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);

    // Another process's cleanup may remove the directory again between its creation and the open, so retry.
    let mut opened = open();
    for _ in 0..ATTEMPTS_MAX {
        if !opened.as_ref().is_err_and(is_dir_missing) {
            break;
        }
        if let Some(dir) = path.parent() {
            super::whole::make_private_dir(dir)?;
        }
        opened = open();
    }
    opened.map_err(|e| Error::io("open lock", path, e))
}

/// Whether the open file is still the one at `path`. The previous owner of the lock may have removed it.
fn is_current(file: &File, path: &Path) -> bool {
    match (file.metadata(), path.metadata()) {
        (Ok(opened), Ok(at_path)) => opened.dev() == at_path.dev() && opened.ino() == at_path.ino(),
        _ => false,
    }
}

/// Takes an exclusive lock without waiting. Returns `None` if the file is already locked.
pub(crate) fn try_lock(path: &Path) -> Result<Option<Lock>> {
    loop {
        let file = open_lock_file(path)?;
        match file.try_lock() {
            Ok(()) if is_current(&file, path) => return Ok(Some(Lock { file })),
            // The file was removed after we opened it. Try again with a new one.
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(e)) => return Err(Error::io("lock", path, e)),
        }
    }
}

/// Takes a shared lock on an existing file without waiting. Returns `None` if the file is locked exclusively, or has
/// just been removed. Unlike `share`, this never creates or removes the file, so it also suits a file that contains
/// data, such as a snapshot's memory.
pub(crate) fn try_share(path: &Path) -> Result<Option<Lock>> {
    let file = nofollow::open_file(path, OFlags::RDONLY).map_err(|e| Error::io("open", path, e))?;
    match file.try_lock_shared() {
        Ok(()) if is_current(&file, path) => Ok(Some(Lock { file })),
        Ok(()) | Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(e)) => Err(Error::io("lock", path, e)),
    }
}

/// Takes an exclusive lock, and blocks the thread until it is free. Use this only for locks that are held for an
/// instant.
pub(crate) fn lock_briefly(path: &Path) -> Result<Lock> {
    Ok(Lock { file: wait_for_lock(path, File::lock)? })
}

/// Opens the lock file and waits in `lock`. Starts again if the file was removed in the meantime.
fn wait_for_lock(path: &Path, lock: fn(&File) -> io::Result<()>) -> Result<File> {
    loop {
        let file = open_lock_file(path)?;
        lock(&file).map_err(|e| Error::io("lock", path, e))?;
        if is_current(&file, path) {
            return Ok(file);
        }
    }
}

/// Takes an exclusive lock without blocking the runtime. `on_long_wait` is called once if that takes a while.
///
/// If the future is dropped, a thread keeps waiting in the kernel, and releases the lock as soon as it gets it.
pub(crate) async fn lock(path: &Path, on_long_wait: impl FnOnce()) -> Result<Lock> {
    if let Some(lock) = try_lock(path)? {
        return Ok(lock);
    }

    // flock(2) blocks, so it needs a thread. It cannot use the runtime's blocking pool, because a runtime does not shut
    // down until those threads have finished, and this one may wait for a long time.
    let path = path.to_owned();
    let (sender, mut receiver) = tokio::sync::oneshot::channel();
    let wait = move || {
        // If nobody is waiting any more, the send fails and the lock is dropped, which releases it.
        drop(sender.send(lock_briefly(&path)));
    };
    std::thread::Builder::new().name("lock".to_owned()).spawn(wait).map_err(|e| {
        Error::new(ErrorKind::Internal, "cannot start a thread that waits for a lock").source(e)
    })?;

    // A process that is only looking for leftovers holds the lock for an instant, which is not worth a message.
    let first_wait = tokio::time::timeout(QUIET_WAIT, &mut receiver).await;
    let received = if let Ok(received) = first_wait {
        received
    } else {
        on_long_wait();
        receiver.await
    };
    received.map_err(|e| {
        Error::new(ErrorKind::Internal, "the thread that waits for a lock died").source(e)
    })?
}

/// A shared lock that marks a file as in use. The last process to drop its share removes the file. If that process is
/// killed instead, the next call of [`is_shared`] removes it.
#[derive(Debug)]
pub(crate) struct FileShare {
    file: File,
    path: PathBuf,
}

/// Takes a share, and creates the file if necessary. This only blocks for the instant in which another process tests
/// the file with an exclusive lock, as [`is_shared`] does.
pub(crate) fn share(path: &Path) -> Result<FileShare> {
    Ok(FileShare { file: wait_for_lock(path, File::lock_shared)?, path: path.to_owned() })
}

/// Whether any process holds a share in the file. If none does, the file is removed. A file that this process may not
/// open cannot be tested. It is assumed to be in use, so that nothing is taken away from a live process.
pub(crate) fn is_shared(path: &Path) -> Result<bool> {
    let file = match absent_is_none(nofollow::open_file(path, OFlags::RDWR)) {
        Ok(Some(file)) => file,
        Ok(None) => return Ok(false),
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return Ok(true),
        Err(e) => return Err(Error::io("open lock", path, e)),
    };

    // An exclusive lock is only granted if there are no shares. It also keeps new ones out during the removal.
    match file.try_lock() {
        Ok(()) => {
            remove_locked(&file, path)?;
            Ok(false)
        }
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
        // Upgrading to an exclusive lock only succeeds for the last share. If it fails, this share is released anyway,
        // because flock(2) gives up the old lock before it tries to take the new one.
        if self.file.try_lock().is_ok() {
            // If the removal fails, the next call of `is_shared` removes the file.
            drop(remove_locked(&self.file, &self.path));
        }
        // As for a `Lock`, unlock explicitly, because a child that was just forked shares the descriptor.
        drop(self.file.unlock());
    }
}

/// Blocks until some thread or process is waiting in the kernel for the lock on this file. `/proc/locks` marks a waiter
/// with an arrow (`proc_locks(5)`).
#[cfg(test)]
pub(crate) fn until_waited_for(path: &Path) {
    let inode = format!(":{} ", path.metadata().unwrap().ino());
    let began = std::time::Instant::now();
    loop {
        // macOS has no such file. The caller then tests whichever order the threads happen to take.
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
