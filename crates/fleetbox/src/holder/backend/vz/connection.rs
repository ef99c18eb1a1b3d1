//! Connects the holder (the process that runs a cluster's VMs) to a `vz` VMM, the process that runs one VM on macOS.
//! This end sends Virtualization.framework calls as JSON lines, and matches each with its reply.
//!
//! The VMM's messages are called *reports*. The first is a greeting with the protocol version. Each later one is either
//! the reply to a call, or says that the VM has stopped. Replies carry no ID, so a background task keeps at most one
//! call in flight. `driver` decides which calls to make.

use std::io;
use std::os::unix::net::UnixStream;

use tokio::sync::{mpsc, oneshot, watch};

use super::driver::Framework;
use crate::base::erased::task;
use crate::base::timeouts;
use crate::base::untrusted::console::harmless;
use crate::control::frame::Frames;
use crate::holder::backend::vmm::{self, VmEvent, VmEvents};
use crate::model::vz::{VZ_PROTOCOL_VERSION, VzCall, VzReport};

/// Delivers the result of one call to its caller.
type VzReplySender = oneshot::Sender<io::Result<Vec<u8>>>;

/// Dropping this closes the connection, and the VMM then exits.
pub(super) struct VzConnection {
    calls: mpsc::UnboundedSender<(VzCall, VzReplySender)>,
    /// Whether the guest has stopped the VM. Creating a new VM, as a reset does, clears this.
    pub stopped: watch::Receiver<bool>,
}

impl VzConnection {
    /// Starts the task that owns the socket. A guest's shutdown is reported to `events`.
    pub(super) fn open(socket: UnixStream, events: VmEvents) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let frames = Frames::new(tokio::net::UnixStream::from_std(socket)?);
        let (calls, mut queue) = mpsc::unbounded_channel();
        let (stopped_sender, stopped) = watch::channel(false);
        task::spawn(async move {
            let mut in_flight = None;
            let result =
                forward_calls(frames, &mut queue, &mut in_flight, events, stopped_sender).await;
            let Err(cause) = result else { return };

            // The connection is broken. Give the cause to the call in flight, and to all later calls.
            let fail = |reply: VzReplySender| {
                drop(reply.send(Err(io::Error::other(cause.to_string()))));
            };
            if let Some(reply) = in_flight {
                fail(reply);
            }
            while let Some((_, reply)) = queue.recv().await {
                fail(reply);
            }
        });
        Ok(Self { calls, stopped })
    }
}

impl Framework for VzConnection {
    async fn call(&self, call: VzCall) -> io::Result<Vec<u8>> {
        // A save or a restore moves the guest's whole memory, and gets the longest time. A stop gets the shortest.
        let timeout = match call {
            VzCall::Save { .. } | VzCall::Restore { .. } => timeouts::VZ_DISK,
            VzCall::Stop | VzCall::Exit => timeouts::VZ_STOP,
            _ => timeouts::VZ_ANSWER,
        };
        let (reply_sender, reply) = oneshot::channel();
        self.calls.send((call, reply_sender)).map_err(|_| exited_error())?;
        vmm::with_timeout(timeout, async { reply.await.map_err(|_| exited_error())? }).await
    }
}

/// Sends the queued calls one at a time, and handles the VMM's reports. Returns `Ok` when the [`VzConnection`] is
/// dropped, and an error when the VMM is gone or violates the protocol.
///
/// A call stays `in_flight` until its reply arrives, even if its caller has timed out. A late reply therefore cannot be
/// mistaken for the reply to the next call.
async fn forward_calls(
    mut frames: Frames,
    queue: &mut mpsc::UnboundedReceiver<(VzCall, VzReplySender)>,
    in_flight: &mut Option<VzReplySender>,
    events: VmEvents,
    stopped: watch::Sender<bool>,
) -> io::Result<()> {
    check_greeting(frames.receive().await.ok().flatten())?;
    loop {
        let report = tokio::select! {
            report = frames.receive() => report?.ok_or_else(exited_error)?,
            next = queue.recv(), if in_flight.is_none() => {
                let Some((call, reply)) = next else { return Ok(()) };
                // A caller that has timed out in the queue does not expect its call to happen later.
                if !reply.is_closed() {
                    *in_flight = Some(reply);
                    // If the VMM is gone, its last report gives a better reason than this write error.
                    drop(frames.send(&call, None).await);
                }
                continue;
            }
        };

        // `Failed` and `Unable` (not supported by this Mac or VM) fail only the call in flight. `GuestStopped` and
        // `Crashed` are not replies, and can come at any time. After `Crashed` the VMM exits.
        let result = match report {
            VzReport::Done => Ok(Vec::new()),
            VzReport::Created { identifier } => {
                stopped.send_replace(false);
                Ok(identifier)
            }
            VzReport::Failed { why } => Err(reported_error(io::ErrorKind::Other, &why)),
            VzReport::Unable { why } => Err(reported_error(io::ErrorKind::Unsupported, &why)),
            VzReport::GuestStopped => {
                drop(events.send(VmEvent::GuestShutdown));
                stopped.send_replace(true);
                continue;
            }
            VzReport::Crashed { why } => {
                let error = reported_error(io::ErrorKind::Other, &why);
                log::warn!("Virtualization.framework has stopped a VM: {error}");
                return Err(error);
            }
            VzReport::Hello { .. } => {
                return Err(io::Error::other("the VMM sent its handshake twice"));
            }
        };
        let Some(reply) = in_flight.take() else {
            return Err(io::Error::other("the VMM sent a reply although no request was pending"));
        };
        drop(reply.send(result));
    }
}

/// Checks that the VMM's first report is a greeting with a protocol version that this holder speaks.
fn check_greeting(first: Option<VzReport>) -> io::Result<()> {
    match first {
        Some(VzReport::Hello { wire: 1..=VZ_PROTOCOL_VERSION, .. }) => Ok(()),
        Some(VzReport::Hello { version, .. }) => {
            let holder_version = env!("CARGO_PKG_VERSION");
            Err(io::Error::other(format!(
                "the VMM is from fleetbox {}, which is incompatible with {holder_version}",
                version.escape_debug()
            )))
        }
        _ => Err(io::Error::other("the program did not identify itself as a fleetbox VMM")),
    }
}

/// An error with a message from the VMM, which is escaped because it is untrusted.
fn reported_error(kind: io::ErrorKind, message: &str) -> io::Error {
    io::Error::new(kind, harmless(message.as_bytes()))
}

fn exited_error() -> io::Error {
    io::Error::other("the VMM has exited")
}
