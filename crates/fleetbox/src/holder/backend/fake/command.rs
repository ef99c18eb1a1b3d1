//! Connects one command of the fake guest, an SSH server that stands in for a VM in fleetbox's own tests, to its SSH
//! channel, as sshd would: it relays the standard streams and signals, and reports the exit status. The sibling module
//! `guest` has already spawned the command as a host process.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use russh::server::{self, Msg};
use russh::{Channel, ChannelId, ChannelMsg, ChannelWriteHalf, Sig};
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin};
use tokio::sync::mpsc;

use super::pausable::Paused;

/// After a command has exited, how often to check whether all of its output has been sent.
const OUTPUT_POLL: Duration = Duration::from_millis(2);
/// The SSH extended data type for standard error.
const STDERR: u32 = 1;
/// How much of a command's output is sent at once.
const CHUNK_BYTES: usize = 32 * 1024;

/// A command and all processes in its process group. Dropping it kills them.
struct ProcessGroup {
    child: Child,
    /// The ID of the group. Clearing it spares the group from any further signal.
    pid: Option<Pid>,
}

impl ProcessGroup {
    fn new(child: Child) -> Self {
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        Self { child, pid }
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid {
            // The group may be gone.
            let _ = rustix::process::kill_process_group(pid, signal);
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Relays a command's streams and signals until it ends or the client closes the channel. `paused` is a watch channel
/// that says whether the fake VM is paused.
///
/// The command's exit and the end of its output can come in either order. If the command leaves a background process
/// that holds its output open, sshd still reports the exit, and so must this function.
pub(super) async fn run(
    child: Child,
    channel: Channel<Msg>,
    handle: server::Handle,
    mut paused: Paused,
) {
    let mut group = ProcessGroup::new(child);
    let id = channel.id();
    let (mut read, write) = channel.split();

    // Input goes through a queue, so that a command that does not read it cannot block the loop below. Dropping the
    // sender closes the command's standard input.
    let (input, input_queue) = mpsc::unbounded_channel();
    let mut input = Some(input);
    let input_task = tokio::spawn(feed_stdin(group.child.stdin.take(), input_queue));

    let stdout = group.child.stdout.take();
    let stderr = group.child.stderr.take();
    let stdout_probe = PipeProbe::new(stdout.as_ref());
    let stderr_probe = PipeProbe::new(stderr.as_ref());

    let mut exit_status = None;
    let mut is_exit_reported = false;
    let mut output_poll = tokio::time::interval(OUTPUT_POLL);
    {
        let forwarding = async {
            tokio::join!(
                forward_output(stdout, &stdout_probe, &write, None),
                forward_output(stderr, &stderr_probe, &write, Some(STDERR))
            )
        };
        tokio::pin!(forwarding);
        loop {
            tokio::select! {
                _ = &mut forwarding => break,
                status = group.child.wait(), if exit_status.is_none() => exit_status = status.ok(),
                // The command has exited, but its pipes are still open. Report the exit once they are empty, so that it
                // comes after all of the command's own output.
                _ = output_poll.tick(), if exit_status.is_some() && !is_exit_reported => {
                    let is_all_sent = stdout_probe.is_empty() && stderr_probe.is_empty();
                    if is_all_sent && let Some(status) = exit_status {
                        is_exit_reported = true;
                        // Whatever keeps the pipes open is a background process, which sshd would leave running.
                        group.pid = None;
                        report_exit(status, id, &write, &handle).await;
                    }
                }
                // Pausing the fake VM must freeze its commands too.
                Ok(()) = paused.changed() => {
                    let is_paused = *paused.borrow_and_update();
                    group.signal(if is_paused { Signal::STOP } else { Signal::CONT });
                }
                message = read.wait() => match message {
                    Some(ChannelMsg::Data { data }) => {
                        if let Some(input) = &input {
                            // If the command has closed its input, the rest is dropped.
                            let _ = input.send(data);
                        }
                    }
                    Some(ChannelMsg::Eof) => input = None,
                    Some(ChannelMsg::Signal { signal }) => {
                        if let Some(signal) = host_signal(&signal) {
                            group.signal(signal);
                        }
                    }
                    Some(ChannelMsg::Close) | None => {
                        input_task.abort();
                        return;
                    }
                    Some(_) => {}
                },
            }
        }
    }

    // The output has ended, but the command may still be running. If the client leaves first, dropping `group` kills
    // it.
    let status = tokio::select! {
        status = group.child.wait() => status,
        () = wait_for_close(&mut read) => return input_task.abort(),
    };
    input_task.abort();
    // Like sshd, leave any background processes of the command running: without its ID, dropping `group` kills nothing.
    group.pid = None;
    if let Ok(status) = status {
        // Errors mean that the client is gone.
        let _ = write.eof().await;
        if !is_exit_reported {
            report_exit(status, id, &write, &handle).await;
        }
        let _ = write.close().await;
    }
}

/// Tells whether an output pipe still contains data, while [`forward_output`] owns the pipe itself.
struct PipeProbe {
    /// A duplicate of the pipe's descriptor.
    fd: Option<OwnedFd>,
    /// Whether a chunk has been read from the pipe, but not sent yet.
    sending: AtomicBool,
}

impl PipeProbe {
    fn new(stream: Option<&impl AsFd>) -> Self {
        let fd = stream.and_then(|stream| stream.as_fd().try_clone_to_owned().ok());
        Self { fd, sending: AtomicBool::new(false) }
    }

    /// Whether everything that was written to the pipe so far has been sent.
    fn is_empty(&self) -> bool {
        let unread_bytes = match &self.fd {
            Some(fd) => rustix::io::ioctl_fionread(fd).unwrap_or(0),
            None => 0,
        };
        unread_bytes == 0 && !self.sending.load(Ordering::Relaxed)
    }
}

async fn wait_for_close(read: &mut russh::ChannelReadHalf) {
    while !matches!(read.wait().await, Some(ChannelMsg::Close) | None) {}
}

async fn feed_stdin(stdin: Option<ChildStdin>, mut chunks: mpsc::UnboundedReceiver<Bytes>) {
    let Some(mut stdin) = stdin else { return };
    while let Some(chunk) = chunks.recv().await {
        if stdin.write_all(&chunk).await.is_err() {
            return;
        }
    }
}

/// Sends a stream to the client, as fast as the channel's window allows. `extended` is the SSH data type, or `None` for
/// standard output.
async fn forward_output(
    stream: Option<impl AsyncRead + Unpin>,
    pipe: &PipeProbe,
    write: &ChannelWriteHalf<Msg>,
    extended: Option<u32>,
) {
    let Some(mut stream) = stream else {
        return;
    };
    loop {
        pipe.sending.store(false, Ordering::Relaxed);
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        if !matches!(stream.read_buf(&mut chunk).await, Ok(count) if count > 0) {
            return;
        }
        pipe.sending.store(true, Ordering::Relaxed);
        let sent = match extended {
            None => write.data_bytes(chunk).await,
            Some(code) => write.extended_data_bytes(code, chunk).await,
        };
        if sent.is_err() {
            return;
        }
    }
}

/// Tells the client the command's exit code, or the signal that killed it.
async fn report_exit(
    status: ExitStatus,
    id: ChannelId,
    write: &ChannelWriteHalf<Msg>,
    handle: &server::Handle,
) {
    // Errors mean that the client is gone.
    if let Some(code) = status.code() {
        let _ = write.exit_status(code.cast_unsigned()).await;
    } else if let Some(number) = status.signal() {
        let name = match SIGNALS.iter().find(|(signal, _)| signal.as_raw() == number) {
            Some((_, name)) => name.clone(),
            None => Sig::Custom(number.to_string()),
        };
        let core = status.core_dumped();
        let _ = handle.exit_signal_request(id, name, core, String::new(), String::new()).await;
    }
}

/// The signals that the SSH protocol has names for.
const SIGNALS: &[(Signal, Sig)] = &[
    (Signal::ABORT, Sig::ABRT),
    (Signal::ALARM, Sig::ALRM),
    (Signal::FPE, Sig::FPE),
    (Signal::HUP, Sig::HUP),
    (Signal::ILL, Sig::ILL),
    (Signal::INT, Sig::INT),
    (Signal::KILL, Sig::KILL),
    (Signal::PIPE, Sig::PIPE),
    (Signal::QUIT, Sig::QUIT),
    (Signal::SEGV, Sig::SEGV),
    (Signal::TERM, Sig::TERM),
    (Signal::USR1, Sig::USR1),
];

fn host_signal(requested: &Sig) -> Option<Signal> {
    // `Sig` does not implement `PartialEq`.
    let is_requested = |name: &Sig| format!("{name:?}") == format!("{requested:?}");
    SIGNALS.iter().find(|(_, name)| is_requested(name)).map(|(signal, _)| *signal)
}
