//! Owns the holder's end of the connection to a VMM: the greeting, and the answer to each call. It must not know what
//! a call does.

use std::io;
use std::os::unix::net::UnixStream;

use tokio::sync::{mpsc, oneshot, watch};

use super::driver::Framework;
use crate::base::erased::task;
use crate::base::timeouts;
use crate::base::untrusted::console::harmless;
use crate::control::frame::Frames;
use crate::holder::backend::vmm::{self, VmEvent, VmEvents};
use crate::model::vz::{VzCall, VzReport, WIRE};

type VzReplySender = oneshot::Sender<io::Result<Vec<u8>>>;

/// Dropping it closes the connection, and the VMM then exits.
pub(super) struct VzConnection {
    calls: mpsc::UnboundedSender<(VzCall, VzReplySender)>,
    /// Whether the guest has stopped the VM that was made last.
    pub stopped: watch::Receiver<bool>,
}

impl VzConnection {
    pub(super) fn open(socket: UnixStream, events: VmEvents) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let frames = Frames::new(tokio::net::UnixStream::from_std(socket)?);
        let (calls, mut asked) = mpsc::unbounded_channel();
        let (stops, stopped) = watch::channel(false);
        task::spawn(async move {
            let mut waiting = None;
            let Err(why) = forward_calls(frames, &mut asked, &mut waiting, events, stops).await
            else {
                return;
            };
            // The call that is under way gets the reason, and so do all later ones.
            let refuse =
                |answer: VzReplySender| drop(answer.send(Err(io::Error::other(why.to_string()))));
            waiting.into_iter().for_each(refuse);
            while let Some((_, answer)) = asked.recv().await {
                refuse(answer);
            }
        });
        Ok(Self { calls, stopped })
    }
}

impl Framework for VzConnection {
    async fn call(&self, call: VzCall) -> io::Result<Vec<u8>> {
        let limit = match call {
            VzCall::Save { .. } | VzCall::Restore { .. } => timeouts::VZ_DISK,
            VzCall::Stop | VzCall::Exit => timeouts::VZ_STOP,
            _ => timeouts::VZ_ANSWER,
        };
        let (answer, answered) = oneshot::channel();
        self.calls.send((call, answer)).map_err(|_| exited_error())?;
        vmm::with_timeout(limit, async { answered.await.map_err(|_| exited_error())? }).await
    }
}

/// Passes calls on, one at a time, until the line is dropped. A late answer never reaches another call.
async fn forward_calls(
    mut frames: Frames,
    asked: &mut mpsc::UnboundedReceiver<(VzCall, VzReplySender)>,
    waiting: &mut Option<VzReplySender>,
    events: VmEvents,
    stopped: watch::Sender<bool>,
) -> io::Result<()> {
    check_greeting(frames.receive().await.ok().flatten())?;
    loop {
        let report = tokio::select! {
            report = frames.receive() => report?.ok_or_else(exited_error)?,
            next = asked.recv(), if waiting.is_none() => {
                let Some((call, answer)) = next else { return Ok(()) };
                // A caller that has given up does not expect its call to happen later.
                if !answer.is_closed() {
                    *waiting = Some(answer);
                    // If the VMM is gone, its last report tells why.
                    drop(frames.send(&call, None).await);
                }
                continue;
            }
        };
        let failed = |kind, why: String| io::Error::new(kind, harmless(why.as_bytes()));
        let outcome = match report {
            VzReport::Done => Ok(Vec::new()),
            VzReport::Created { identifier } => {
                stopped.send_replace(false);
                Ok(identifier)
            }
            VzReport::Failed { why } => Err(failed(io::ErrorKind::Other, why)),
            VzReport::Unable { why } => Err(failed(io::ErrorKind::Unsupported, why)),
            VzReport::GuestStopped => {
                drop(events.send(VmEvent::GuestShutdown));
                stopped.send_replace(true);
                continue;
            }
            VzReport::Crashed { why } => {
                let why = failed(io::ErrorKind::Other, why);
                log::warn!("Virtualization.framework has stopped a VM: {why}");
                return Err(why);
            }
            VzReport::Hello { .. } => {
                return Err(io::Error::other("the VMM sent its handshake twice"));
            }
        };
        let answer = waiting.take().ok_or_else(|| {
            io::Error::other("the VMM sent a reply although no request was pending")
        })?;
        drop(answer.send(outcome));
    }
}

fn check_greeting(first: Option<VzReport>) -> io::Result<()> {
    let ours = env!("CARGO_PKG_VERSION");
    Err(io::Error::other(match first {
        Some(VzReport::Hello { wire: 1..=WIRE, .. }) => return Ok(()),
        Some(VzReport::Hello { version, .. }) => {
            format!(
                "the VMM is from fleetbox {}, which is incompatible with {ours}",
                version.escape_debug()
            )
        }
        _ => "the program did not identify itself as a fleetbox VMM".to_owned(),
    }))
}

fn exited_error() -> io::Error {
    io::Error::other("the VMM has exited")
}
