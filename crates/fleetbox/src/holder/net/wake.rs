//! Wakes a thread that is blocked in `poll`, by writing to a pipe that the thread polls along with its other
//! descriptors.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};

/// A descriptor that one thread waits for and others make readable.
#[derive(Debug)]
pub(super) struct ThreadWaker {
    reader: PipeReader,
    writer: PipeWriter,
}

impl ThreadWaker {
    pub(super) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        rustix::io::ioctl_fionbio(&reader, true)?;
        rustix::io::ioctl_fionbio(&writer, true)?;
        Ok(Self { reader, writer })
    }

    /// Makes the descriptor readable until it is [cleared](Self::clear).
    pub(super) fn wake(&self) {
        // The write fails if the pipe is full, but then it is already readable.
        let _ = (&self.writer).write(&[0]);
    }

    pub(super) fn clear(&self) {
        // The read fails if an earlier one has emptied the pipe.
        let _ = (&self.reader).read(&mut [0; 1024]);
    }
}

impl AsFd for ThreadWaker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.as_fd()
    }
}
