//! Writes captured frames to a pcapng file or pipe until the capture is stopped.
//!
//! The caller supplies the frame source and the file. Each capture has a thread of its own, which reads frames in
//! batches and writes them with blocking I/O.

use std::io::{self, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::pcapng::{self, FRAME_BYTES_MAX};
use super::wake::ThreadWaker;
use crate::sys::fd::ReceivedFrame;

/// The size limit of a capture file, which keeps a guest from filling the host's disk. A pipe has no limit, because its
/// reader decides what to keep.
pub(crate) const CAPTURE_BYTES_MAX: u64 = 1 << 30;
/// A batch is written once it reaches this size, or earlier if no more frames are waiting.
const BATCH_BYTES: usize = 1024 * 1024;
/// Enough to empty a full packet socket, whose 16 MiB the kernel doubles.
const FINAL_BATCHES_MAX: usize = 32;

/// The number of frames in a capture, and of frames that were lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CaptureTotals {
    pub frames: u64,
    /// How many frames were lost because they came faster than they could be written, or because the file was full.
    pub lost: u64,
}

/// A non-blocking socket that receives copies of frames.
pub(crate) trait FrameSource: Send {
    fn socket(&self) -> BorrowedFd<'_>;
    /// Reads the next frame. Fails with `WouldBlock` if none is waiting, `NetworkDown` if the interface is gone, and
    /// `ConnectionReset` if the sender has closed the socket.
    fn receive(&self, buffer: &mut [u8]) -> io::Result<ReceivedFrame>;
    /// How many frames were dropped because the socket's buffer was full.
    fn lost(&self) -> io::Result<u64>;
}

/// The socket to which a switch copies frames.
pub(super) struct MirrorSocket {
    pub socket: OwnedFd,
    pub lost: Arc<AtomicU64>,
}

impl FrameSource for MirrorSocket {
    fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
        let length = rustix::io::read(&self.socket, &mut *buffer)?;
        if length == 0 {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(ReceivedFrame { bytes: length, length, at })
    }

    fn lost(&self) -> io::Result<u64> {
        Ok(self.lost.load(Ordering::Relaxed))
    }
}

/// A running capture. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct FrameCapture {
    stop: Arc<ThreadWaker>,
    thread: Option<JoinHandle<()>>,
    result: oneshot::Receiver<io::Result<CaptureTotals>>,
}

impl FrameCapture {
    /// Starts capturing from `source`, under the name `interface`. The file has its header when this returns, and then
    /// grows by whole records. A regular file is limited to `bytes_max`.
    pub(crate) fn start(
        source: Box<dyn FrameSource>,
        interface: &str,
        file: OwnedFd,
        bytes_max: u64,
    ) -> io::Result<Self> {
        let mut file = std::fs::File::from(file);
        let bytes_left = if file.metadata()?.is_file() { bytes_max } else { u64::MAX };
        let header = pcapng::header(interface);
        file.write_all(&header)?;
        let bytes_left = bytes_left.saturating_sub(header.len() as u64);
        let stop = Arc::new(ThreadWaker::new()?);
        let (result_sender, result) = oneshot::channel();
        let wake = stop.clone();
        let thread = thread::Builder::new().name("capture".into()).spawn(move || {
            // The receiver may be dropped.
            drop(result_sender.send(run(&*source, &wake, file, bytes_left)));
        })?;
        Ok(Self { stop, thread: Some(thread), result })
    }

    /// Waits until the capture fails, for example because the disk is full.
    pub(crate) async fn failed(&mut self) -> io::Error {
        match (&mut self.result).await {
            Ok(Err(e)) => e,
            Ok(Ok(_)) | Err(_) => io::Error::other("the capture has stopped"),
        }
    }

    /// Writes the waiting frames, and ends the capture.
    pub(crate) async fn stop(mut self) -> io::Result<CaptureTotals> {
        self.stop.wake();
        let result = (&mut self.result).await;
        result.map_err(|_| io::Error::other("the capture thread died"))?
    }
}

impl Drop for FrameCapture {
    fn drop(&mut self) {
        self.stop.wake();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

/// The capture thread: copies frames to the file until `stop` is woken. Frames beyond `bytes_left` count as lost. The
/// thread also outlives its source, so that a capture whose VM has ended still reports its totals instead of failing.
fn run(
    source: &dyn FrameSource,
    stop: &ThreadWaker,
    mut file: std::fs::File,
    mut bytes_left: u64,
) -> io::Result<CaptureTotals> {
    let mut totals = CaptureTotals::default();
    let mut frame = vec![0; FRAME_BYTES_MAX];
    let mut records = Vec::new();
    let mut source_closed = false;
    loop {
        let socket = source.socket();
        let mut fds = [PollFd::new(&socket, PollFlags::IN), PollFd::new(stop, PollFlags::IN)];
        // A closed socket is always readable, so polling it would spin. Wait for `stop` alone then.
        let polled = if source_closed { &mut fds[1..] } else { &mut fds[..] };
        match poll(polled, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
        let stopping = !fds[1].revents().is_empty();
        // Under a flood the socket is never empty, so look for a stop request after each batch, and limit the batches
        // that follow one.
        let mut batches_left = if stopping { FINAL_BATCHES_MAX } else { 1 };
        let mut may_have_more = !source_closed;
        while may_have_more && batches_left > 0 {
            let mut batch_bytes = 0;
            while batch_bytes < BATCH_BYTES {
                match source.receive(&mut frame) {
                    Ok(received) => {
                        let record_bytes = pcapng::block_bytes(received.bytes);
                        batch_bytes += record_bytes;
                        if let Some(left) = bytes_left.checked_sub(record_bytes as u64) {
                            bytes_left = left;
                            totals.frames += 1;
                            pcapng::push_frame(&mut records, &frame[..received.bytes], received);
                        } else {
                            // The file is full. Also reject later frames that would still fit, so that the capture has
                            // no gap.
                            bytes_left = 0;
                            totals.lost += 1;
                        }
                    }
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                        may_have_more = false;
                        break;
                    }
                    Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                    // The VM has ended, and its tap is gone. The kernel reports that only once, so unlike a closed
                    // socket, this one can still be polled.
                    Err(e) if e.kind() == io::ErrorKind::NetworkDown => {
                        may_have_more = false;
                        break;
                    }
                    Err(e) if e.kind() == io::ErrorKind::ConnectionReset => {
                        may_have_more = false;
                        source_closed = true;
                        break;
                    }
                    Err(e) => return Err(e),
                }
            }
            write_or_roll_back(&mut file, &records)?;
            records.clear();
            batches_left -= 1;
        }
        if stopping {
            totals.lost += source.lost()?;
            return Ok(totals);
        }
    }
}

/// Writes all records. After a failure, truncates the file to its previous length, so that it ends with a whole record.
fn write_or_roll_back(file: &mut std::fs::File, records: &[u8]) -> io::Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    // This fails for a pipe, whose data cannot be taken back anyway.
    let before = file.stream_position();
    let written = file.write_all(records);
    if written.is_err()
        && let Ok(before) = before
    {
        file.set_len(before)?;
    }
    written
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Delivers `frames_left` frames, and requests the stop with each of them.
    struct Backlog {
        frames_left: std::cell::Cell<u64>,
        readable: ThreadWaker,
        stop: Arc<ThreadWaker>,
    }

    impl Backlog {
        fn of(frames: u64) -> Self {
            let readable = ThreadWaker::new().unwrap();
            readable.wake();
            Self { frames_left: frames.into(), readable, stop: ThreadWaker::new().unwrap().into() }
        }

        fn capture(&self, bytes_max: u64) -> CaptureTotals {
            run(self, &self.stop, tempfile::tempfile().unwrap(), bytes_max).unwrap()
        }
    }

    impl FrameSource for Backlog {
        fn socket(&self) -> BorrowedFd<'_> {
            self.readable.as_fd()
        }

        fn receive(&self, _: &mut [u8]) -> io::Result<ReceivedFrame> {
            let left = self.frames_left.get().checked_sub(1).ok_or(io::ErrorKind::WouldBlock)?;
            self.frames_left.set(left);
            self.stop.wake();
            Ok(ReceivedFrame { bytes: 60_000, length: 60_000, at: std::time::Duration::ZERO })
        }

        fn lost(&self) -> io::Result<u64> {
            Ok(0)
        }
    }

    #[test]
    fn a_stop_keeps_more_than_one_batch_of_queued_frames() {
        let backlog = Backlog::of(100);
        backlog.stop.wake();
        assert_eq!(backlog.capture(u64::MAX), CaptureTotals { frames: 100, lost: 0 });
    }

    #[test]
    fn a_flood_cannot_hold_up_a_stop() {
        let flood = Backlog::of(10_000);
        flood.capture(0);
        assert!(flood.frames_left.get() > 0);
    }

    #[tokio::test]
    async fn a_reset_is_the_end_and_loses_no_frame() {
        // A stream whose peer leaves unread bytes behind is reset on Linux, too.
        let (mut socket, mut switch) = UnixStream::pair().unwrap();
        socket.write_all(b"unread").unwrap();
        switch.write_all(&[0; 60]).unwrap();
        drop(switch);
        let source = Box::new(MirrorSocket { socket: socket.into(), lost: Arc::default() });
        let capture = FrameCapture::start(source, "a", tempfile::tempfile().unwrap().into(), 4096);
        assert_eq!(capture.unwrap().stop().await.unwrap().frames, 1);
    }
}
