//! Owns one running command of the fake guest: its streams, its signals and its exit. It must not start the command;
//! `guest` does.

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

/// The pause after which the fake backend looks again whether all output of a command that has ended is sent.
const OUTPUT_POLL: Duration = Duration::from_millis(2);
const STDERR: u32 = 1;
/// How much of a command's output is sent at once.
const CHUNK_BYTES: usize = 32 * 1024;

/// A command and all processes in its process group. Dropping it kills them.
struct ProcessGroup {
    child: Child,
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

/// Does sshd's part for one command: streams, signals and the exit status.
pub(super) async fn run(
    child: Child,
    channel: Channel<Msg>,
    handle: server::Handle,
    mut paused: Paused,
) {
    let mut group = ProcessGroup::new(child);
    let id = channel.id();
    let (mut read, write) = channel.split();
    let (input, chunks) = mpsc::unbounded_channel();
    let stdin = group.child.stdin.take();
    let feeding = tokio::spawn(feed_stdin(stdin, chunks));
    let (stdout, stderr) = (group.child.stdout.take(), group.child.stderr.take());
    let pipes = [PipeProbe::new(stdout.as_ref()), PipeProbe::new(stderr.as_ref())];
    let mut input = Some(input);
    let mut ended = None;
    let mut reported = false;
    let mut look = tokio::time::interval(OUTPUT_POLL);
    {
        let pumping = async {
            tokio::join!(
                forward_output(stdout, &pipes[0], &write, None),
                forward_output(stderr, &pipes[1], &write, Some(STDERR))
            )
        };
        tokio::pin!(pumping);
        loop {
            tokio::select! {
                _ = &mut pumping => break,
                status = group.child.wait(), if ended.is_none() => ended = status.ok(),
                // Like sshd, this reports the end also while a background process holds the streams.
                _ = look.tick(), if ended.is_some() && !reported => {
                    if let Some(status) = ended.filter(|_| pipes.iter().all(PipeProbe::is_empty)) {
                        reported = true;
                        group.pid = None;
                        report_exit(status, id, &write, &handle).await;
                    }
                }
                Ok(()) = paused.changed() => {
                    let stands_still = *paused.borrow_and_update();
                    group.signal(if stands_still { Signal::STOP } else { Signal::CONT });
                }
                message = read.wait() => match message {
                    Some(ChannelMsg::Data { data }) => {
                        if let Some(input) = &input {
                            // A command that closed its input ignores the rest.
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
                        feeding.abort();
                        return;
                    }
                    Some(_) => {}
                },
            }
        }
    }
    // The command has closed its output and may only still exit. A client that disconnects kills it.
    let status = tokio::select! {
        status = group.child.wait() => status,
        () = wait_for_close(&mut read) => return feeding.abort(),
    };
    feeding.abort();
    // A background process that the command left running is not killed, as sshd does not kill it either.
    group.pid = None;
    if let Ok(status) = status {
        // Errors mean that the client is gone.
        let _ = write.eof().await;
        if !reported {
            report_exit(status, id, &write, &handle).await;
        }
        let _ = write.close().await;
    }
}

/// What is known of an output pipe besides its content.
struct PipeProbe {
    fd: Option<OwnedFd>,
    /// Whether output that was read is not sent yet.
    sending: AtomicBool,
}

impl PipeProbe {
    fn new(stream: Option<&impl AsFd>) -> Self {
        let fd = stream.and_then(|stream| stream.as_fd().try_clone_to_owned().ok());
        Self { fd, sending: AtomicBool::new(false) }
    }

    fn is_empty(&self) -> bool {
        let left = self.fd.as_ref().map_or(0, |fd| rustix::io::ioctl_fionread(fd).unwrap_or(0));
        left == 0 && !self.sending.load(Ordering::Relaxed)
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

/// Copies a stream at the pace the client's window allows.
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
        let name = SIGNALS
            .iter()
            .find(|(signal, _)| signal.as_raw() == number)
            .map_or_else(|| Sig::Custom(number.to_string()), |(_, name)| name.clone());
        let core = status.core_dumped();
        let _ = handle.exit_signal_request(id, name, core, String::new(), String::new()).await;
    }
}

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

fn host_signal(asked: &Sig) -> Option<Signal> {
    let same = |name: &Sig| format!("{name:?}") == format!("{asked:?}");
    SIGNALS.iter().find(|(_, name)| same(name)).map(|(signal, _)| *signal)
}
