//! A relay is a thread that copies a member's frames between two taps, passing them through a [`DelayQueue`].
//!
//! It applies link faults in userspace, because many kernels lack netem, and netem cannot be seeded before Linux 6.6.
//! It also does whatever the kernel's anti-spoofing rules, the *source filter*, cannot ([`SenderDuty`]). `port`
//! connects the taps, and `faults` decides which members need a relay.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::holder::net::impairment::{
    DelayQueue, FrameDirection, LinkStageConfig, SourceAddresses, unicast_host_request,
};
use crate::holder::net::wake::ThreadWaker;
use crate::model::address::{self, GATEWAY_MAC};

/// The largest frame that a tap delivers.
const FRAME_BYTES_MAX: usize = 65_536;
/// The most frames read from one tap at a time, so that a flood cannot starve the other tap, commands or due frames.
const BURST: usize = 64;

/// The two taps of a relay. Neither has offloads, so each read returns one frame as on a wire.
#[derive(Debug)]
pub(crate) struct Taps {
    pub guest: OwnedFd,
    pub bridge: OwnedFd,
}

/// The part of the source filter's work that the kernel leaves to a relay.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SenderDuty {
    Nothing,
    /// Drop the guest's frames that have other source addresses. The gateway can then identify the member by a frame's
    /// source, so this needs no `Name` as well.
    Check(SourceAddresses),
    /// Encode this member in the destination MAC address of the guest's frames to the gateway (`address::door`). This
    /// is for a guest that may use any source address. All members share the gateway's tap, and the gateway must know
    /// who sent a frame to apply the right egress policy.
    Name(Ipv4Addr),
}

/// A handle to a running relay. Dropping it delivers the queued frames and stops the thread.
#[derive(Debug)]
pub(crate) struct Relay {
    commands: mpsc::Sender<RelayCommand>,
    wake: Arc<ThreadWaker>,
    thread: Option<JoinHandle<()>>,
}

/// A command for the relay thread, which reports completion on the enclosed channel.
enum RelayCommand {
    Set(Vec<LinkStageConfig>, mpsc::Sender<()>),
    /// Delivers all queued frames immediately.
    Flush(mpsc::Sender<()>),
    Stop,
}

impl Relay {
    pub(crate) fn start(
        taps: Taps,
        duty: SenderDuty,
        stages: Vec<LinkStageConfig>,
    ) -> io::Result<Self> {
        let wake = Arc::new(ThreadWaker::new()?);
        let (commands, inbox) = mpsc::channel();
        let worker = RelayWorker {
            taps,
            inbox,
            duty,
            wake: wake.clone(),
            started: Instant::now(),
            queue: DelayQueue::new(stages),
        };
        let thread = thread::Builder::new().name("relay".into()).spawn(move || worker.run())?;
        Ok(Self { commands, wake, thread: Some(thread) })
    }

    /// Replaces the stages. They apply to every frame that arrives after this call returns.
    pub(crate) fn set(&self, stages: Vec<LinkStageConfig>) {
        self.send_and_wait(|done| RelayCommand::Set(stages, done));
    }

    /// Removes all stages and delivers the queued frames immediately.
    pub(crate) fn flush(&self) {
        // Without stages, a queued frame cannot be dropped by a later one, and no new frame is queued.
        self.set(Vec::new());
        self.send_and_wait(RelayCommand::Flush);
    }

    /// Sends a command and blocks until the thread has executed it or has exited.
    fn send_and_wait(&self, command: impl FnOnce(mpsc::Sender<()>) -> RelayCommand) {
        let (done, confirmation) = mpsc::channel();
        self.send(command(done));
        let _ = confirmation.recv();
    }

    fn send(&self, command: RelayCommand) {
        // Sending fails if the thread has exited, for example because a tap is gone. There is nothing to relay then.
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

/// Which taps have a frame or an error to read.
struct ReadableTaps {
    guest: bool,
    bridge: bool,
}

/// The state of the relay thread.
struct RelayWorker {
    taps: Taps,
    inbox: Receiver<RelayCommand>,
    duty: SenderDuty,
    wake: Arc<ThreadWaker>,
    /// The origin of the queue's timestamps.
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
                [(FrameDirection::FromGuest, ready.guest), (FrameDirection::ToGuest, ready.bridge)]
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

    /// Waits until a tap is readable, a command arrives, or a queued frame is due.
    fn wait(&self) -> io::Result<ReadableTaps> {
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
        let [guest, bridge, woken] = fds.each_ref().map(|fd| !fd.revents().is_empty());
        if woken {
            // Clear the waker before the commands are read, so that one sent in between still wakes the next poll.
            self.wake.clear();
        }
        Ok(ReadableTaps { guest, bridge })
    }

    /// Executes all pending commands. Returns false if the thread should exit.
    fn handle_commands(&mut self) -> bool {
        while let Ok(command) = self.inbox.try_recv() {
            match command {
                // A confirmation can only fail if the caller is no longer waiting for it.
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

    /// Reads a burst of frames from one tap. Frames that a stage applies to are queued, and the rest are forwarded.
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
                match self.duty {
                    SenderDuty::Check(source) if !source.may_send(frame) => continue,
                    SenderDuty::Name(member) if frame.starts_with(&GATEWAY_MAC) => {
                        frame[..GATEWAY_MAC.len()].copy_from_slice(&address::door(member));
                    }
                    _ => {}
                }
                // ARP and neighbour requests for the host are exempt from faults, so they must not also reach other
                // members as broadcasts.
                unicast_host_request(frame);
            }
            if !self.queue.offer(self.started.elapsed(), direction, frame) {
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
        // Like a real NIC, drop the frame if the tap is full.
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
