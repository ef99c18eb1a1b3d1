//! Records which files in a set of directories are opened, to learn which files a test's *setup* reads. A setup
//! prepares VMs, and its result is cached until one of those files changes. It uses inotify(7), which needs no
//! privileges but cannot tell which process opened a file.
//!
//! Tracing system calls with ptrace or seccomp would identify the process, but both would disable `sudo` in a setup.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, PipeReader, PipeWriter};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::thread::JoinHandle;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use crate::sys::opened::{FileUse, OpenedFiles};

/// The watch fails once it has recorded this many paths.
const PATHS_MAX: usize = 300_000;

/// A running watch.
pub(crate) struct OpenWatch {
    /// Closing this ends the thread.
    stop: PipeWriter,
    /// The thread that reads events as they arrive, because the kernel queues only 16,384 of them.
    reader: JoinHandle<io::Result<OpenedFiles>>,
}

impl OpenWatch {
    /// Starts watching `directories`, but not their subdirectories. Any that are missing or unreadable are skipped.
    pub(crate) fn start(directories: Vec<PathBuf>) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let mut watched = HashMap::new();
        let flags =
            WatchFlags::OPEN | WatchFlags::CLOSE | WatchFlags::CREATE | WatchFlags::MOVED_TO;
        for directory in directories {
            match inotify::add_watch(&events, &directory, flags) {
                Ok(id) => drop(watched.insert(id, directory)),
                Err(Errno::NOENT | Errno::ACCESS) => {}
                Err(Errno::NOSPC) => return Err(io::Error::other("no inotify watches are left")),
                Err(e) => return Err(e.into()),
            }
        }
        let (stopped, stop) = io::pipe()?;
        let reader = std::thread::spawn(move || collect_events(&events, &stopped, &watched));
        Ok(Self { stop, reader })
    }

    /// Returns the files and subdirectories that were opened since the start.
    pub(crate) fn finish(self) -> io::Result<OpenedFiles> {
        drop(self.stop);
        self.reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Reads events until the other end of `stopped` is closed. `watched` maps each watch descriptor to its directory.
fn collect_events(
    events: &OwnedFd,
    stopped: &PipeReader,
    watched: &HashMap<i32, PathBuf>,
) -> io::Result<OpenedFiles> {
    let mut opened = OpenedFiles::new();
    let mut buffer = vec![MaybeUninit::uninit(); 64 << 10];
    let mut reader = inotify::Reader::new(events, &mut buffer);
    let mut is_stopped = false;
    loop {
        let event = match reader.next() {
            // A stop only takes effect once the queue is drained, so that no earlier event is lost.
            Err(Errno::AGAIN) if is_stopped => return Ok(opened),
            Err(Errno::AGAIN) => {
                let mut ready =
                    [PollFd::new(events, PollFlags::IN), PollFd::new(stopped, PollFlags::IN)];
                rustix::io::retry_on_intr(|| poll(&mut ready, None))?;
                is_stopped = !ready[1].revents().is_empty();
                continue;
            }
            event => event?,
        };
        // Fail instead of returning a partial list. A change to an unlisted input would not invalidate the cache.
        if event.events().contains(ReadFlags::QUEUE_OVERFLOW) || opened.len() == PATHS_MAX {
            return Err(io::Error::other("too many files were opened"));
        }
        if let Some(directory) = watched.get(&event.wd()) {
            // An event without a name is about the directory itself.
            let name = event.file_name().unwrap_or_default();
            let path = directory.join(OsStr::from_bytes(name.to_bytes()));
            let file_use = opened.entry(path).or_insert(FileUse::StillOpen);
            *file_use = after_event(*file_use, event.events());
        }
    }
}

/// Updates a file's state for one event. Opening reveals nothing, because only the close event shows whether the file
/// was open for writing.
fn after_event(before: FileUse, event: ReadFlags) -> FileUse {
    match before {
        // The setup generated this file, so reading it later does not make it an input.
        FileUse::WrittenFirst => before,
        _ if event.contains(ReadFlags::OPEN) => before,
        _ if event.contains(ReadFlags::CLOSE_NOWRITE) => FileUse::Read,
        // All remaining events are writes: the file was created, moved here, or closed after writing.
        FileUse::StillOpen => FileUse::WrittenFirst,
        FileUse::Read | FileUse::ReadThenWritten => FileUse::ReadThenWritten,
    }
}
