//! Owns the relay of a member whose link is impaired: a thread that carries frames between two taps, at the times that
//! the queue says. It must not know how the taps are connected or which fault caused the relay.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::holder::net::impairment::{
    DelayQueue, FrameDirection, LinkStageConfig, SourceAddresses, take_request,
};
use crate::holder::net::wake::ThreadWaker;

/// The largest frame that a tap delivers.
const FRAME_BYTES_MAX: usize = 65_536;
/// How many frames are read from one tap before the thread does anything else.
const BURST: usize = 64;

/// The two taps of a relay. Neither has offloads, so each read returns one frame as on a wire.
#[derive(Debug)]
pub(crate) struct Taps {
    pub guest: OwnedFd,
    pub bridge: OwnedFd,
}

/// A running relay. Dropping it delivers the frames under way, and ends the thread.
#[derive(Debug)]
pub(crate) struct Relay {
    commands: mpsc::Sender<RelayCommand>,
    wake: Arc<ThreadWaker>,
    thread: Option<JoinHandle<()>>,
}

/// An order for the relay's thread, with the channel that confirms it.
enum RelayCommand {
    Set(Vec<LinkStageConfig>, mpsc::Sender<()>),
    /// Delivers the frames under way at once.
    Flush(mpsc::Sender<()>),
    Stop,
}

impl Relay {
    /// Starts a relay. It drops frames from the guest that `sender` may not send; without a `sender` it drops none.
    pub(crate) fn start(
        taps: Taps,
        source: Option<SourceAddresses>,
        stages: Vec<LinkStageConfig>,
    ) -> io::Result<Self> {
        let wake = Arc::new(ThreadWaker::new()?);
        let (commands, inbox) = mpsc::channel();
        let worker = RelayWorker {
            taps,
            inbox,
            source,
            wake: wake.clone(),
            started: Instant::now(),
            queue: DelayQueue::new(stages),
        };
        let thread = thread::Builder::new().name("relay".into()).spawn(move || worker.run())?;
        Ok(Self { commands, wake, thread: Some(thread) })
    }

    /// Changes the stages. Every frame that comes after this returns passes the new stages.
    pub(crate) fn set(&self, stages: Vec<LinkStageConfig>) {
        self.send_and_wait(|done| RelayCommand::Set(stages, done));
    }

    /// Removes all stages, and delivers the frames under way.
    pub(crate) fn flush(&self) {
        self.set(Vec::new());
        self.send_and_wait(RelayCommand::Flush);
    }

    /// Sends an order and waits until the thread has carried it out. A relay that has ended has nothing left to do.
    fn send_and_wait(&self, command: impl FnOnce(mpsc::Sender<()>) -> RelayCommand) {
        let (done, confirmation) = mpsc::channel();
        self.send(command(done));
        let _ = confirmation.recv();
    }

    fn send(&self, command: RelayCommand) {
        // The thread ends only by order, or when a tap is gone and there is nothing left to relay.
        drop(self.commands.send(command));
        self.wake.wake();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.flush();
        self.send(RelayCommand::Stop);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

struct RelayWorker {
    taps: Taps,
    inbox: Receiver<RelayCommand>,
    source: Option<SourceAddresses>,
    wake: Arc<ThreadWaker>,
    started: Instant,
    queue: DelayQueue,
}

impl RelayWorker {
    fn run(mut self) {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            let ready = match self.wait() {
                Ok(ready) => ready,
                Err(e) => {
                    log::warn!("a relay ended: {e}");
                    return;
                }
            };
            if !self.handle_commands() {
                return;
            }
            for (direction, readable) in
                [(FrameDirection::FromGuest, ready.0), (FrameDirection::ToGuest, ready.1)]
            {
                if readable && let Err(e) = self.read(direction, &mut buffer) {
                    log::warn!("a relay's tap is gone: {e}");
                    return;
                }
            }
            let now = self.started.elapsed();
            while let Some((direction, bytes)) = self.queue.leave(now) {
                self.write(direction, &bytes);
            }
        }
    }

    /// Waits until a tap has a frame, an order has come, or a frame is due. Returns which taps are readable.
    fn wait(&self) -> io::Result<(bool, bool)> {
        let timeout = self.queue.next_due().map(|at| at.saturating_sub(self.started.elapsed()));
        let timeout = timeout.map(timespec);
        let mut fds = [
            PollFd::new(&self.taps.guest, PollFlags::IN),
            PollFd::new(&self.taps.bridge, PollFlags::IN),
            PollFd::new(&*self.wake, PollFlags::IN),
        ];
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
        let ready = fds.each_ref().map(|fd| !fd.revents().is_empty());
        if ready[2] {
            self.wake.clear();
        }
        Ok((ready[0], ready[1]))
    }

    /// Carries out all orders. Returns false if the thread must end.
    fn handle_commands(&mut self) -> bool {
        while let Ok(command) = self.inbox.try_recv() {
            match command {
                // The relay's owner may not wait any more.
                RelayCommand::Set(stages, done) => {
                    self.queue.set(stages);
                    let _ = done.send(());
                }
                RelayCommand::Flush(done) => {
                    while let Some((direction, bytes)) = self.queue.leave(Duration::MAX) {
                        self.write(direction, &bytes);
                    }
                    let _ = done.send(());
                }
                RelayCommand::Stop => return false,
            }
        }
        true
    }

    fn read(&mut self, direction: FrameDirection, buffer: &mut [u8]) -> io::Result<()> {
        for _ in 0..BURST {
            let tap = match direction {
                FrameDirection::FromGuest => &self.taps.guest,
                FrameDirection::ToGuest => &self.taps.bridge,
            };
            let length = match rustix::io::read(tap, &mut *buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(length) => length,
                Err(Errno::AGAIN | Errno::INTR) => break,
                Err(e) => return Err(e.into()),
            };
            let frame = &mut buffer[..length];
            if direction == FrameDirection::FromGuest {
                if self.source.is_some_and(|source| !source.may_send(frame)) {
                    continue;
                }
                take_request(frame);
            }
            if !self.queue.take(self.started.elapsed(), direction, frame) {
                self.write(direction, frame);
            }
        }
        Ok(())
    }

    fn write(&self, direction: FrameDirection, frame: &[u8]) {
        let tap = match direction {
            FrameDirection::FromGuest => &self.taps.bridge,
            FrameDirection::ToGuest => &self.taps.guest,
        };
        // A full tap loses the frame, as a NIC does.
        if let Err(e) = rustix::io::write(tap.as_fd(), frame) {
            log::debug!("a relay lost a frame: {e}");
        }
    }
}

fn timespec(duration: Duration) -> Timespec {
    Timespec {
        tv_sec: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(duration.subsec_nanos()),
    }
}
