//! Observes which files are opened in some directories, without privileges (inotify(7)). It cannot tell by which process.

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

const PATHS_MAX: usize = 300_000;

pub(crate) struct OpenWatch {
    /// Closing this ends the thread.
    stop: PipeWriter,
    /// The kernel queues only 16,384 events, so they are read as they arrive.
    reader: JoinHandle<io::Result<OpenedFiles>>,
}

impl OpenWatch {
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

fn after_event(before: FileUse, event: ReadFlags) -> FileUse {
    match before {
        FileUse::WrittenFirst => before,
        _ if event.contains(ReadFlags::OPEN) => before,
        _ if event.contains(ReadFlags::CLOSE_NOWRITE) => FileUse::Read,
        FileUse::StillOpen => FileUse::WrittenFirst,
        FileUse::Read | FileUse::ReadThenWritten => FileUse::ReadThenWritten,
    }
}
