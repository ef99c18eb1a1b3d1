//! [`Child`], the user's handle to a spawned command: its standard streams, its exit status, and signals to it.
//!
//! The command itself is driven by a background task (see `running`). A `Child` only talks to that task through
//! in-memory channels, so it works the same over every transport.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;

use super::command::{Command, Signal};
use super::request::CommandRequest;
use super::running::{Control, RunningCommand};
use super::session::Session;
use super::signalling::{self, CommandMark};
use super::sink::Sink;
use crate::base::background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::{ExitStatus, Output};

/// How much standard input is buffered between the user's writes and the connection.
const STDIN_BYTES: usize = 256 * 1024;
/// How many packets of each output stream are queued for the user, in addition to what the connection buffers.
const STREAM_PACKETS: usize = 8;

/// A running command, returned by [`Command::spawn`].
///
/// Dropping the `Child` terminates the command, as described under [`Command`]. To leave a command running, keep the
/// `Child`, or start the command as a service in the guest.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// use fleetbox::Stdio;
///
/// let mut load = vm.command("yes").stdout(Stdio::Null).stderr(Stdio::Null).spawn().await?;
/// println!("{}", vm.ssh("uptime").await?);
/// load.end().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Child {
    /// Standard input, if it is piped. Dropping it or shutting it down sends end-of-file to the command.
    pub stdin: Option<ChildStdin>,
    /// Standard output, if it is piped.
    pub stdout: Option<ChildOutput>,
    /// Standard error, if it is piped. It is `None` if the command runs in a terminal.
    pub stderr: Option<ChildOutput>,
    running: RunningCommand,
    status: Option<ExitStatus>,
    session: Session,
    /// The unique value in the command's environment by which signals find its processes.
    mark: CommandMark,
    limit_bytes: u64,
}

impl Child {
    /// Starts the command, and waits until the guest has accepted it. `adjust` may change the request before it is
    /// sent.
    pub(super) async fn spawn(
        command: &Command,
        adjust: impl FnOnce(&mut CommandRequest),
    ) -> Result<Self> {
        let pipes = command.pipes();
        let (stdout_sink, stdout_packets) = output_pipe(pipes.stdout);
        let (stderr_sink, stderr_packets) = output_pipe(pipes.stderr);
        let mut request = command.request(stdout_sink, stderr_sink, pipes.stdin)?;
        let stdin = if pipes.stdin {
            let (user_end, task_end) = tokio::io::duplex(STDIN_BYTES);
            request.append_input(Box::new(task_end));
            Some(ChildStdin(user_end))
        } else {
            None
        };
        adjust(&mut request);

        let mark = request.mark.clone();
        let mut running = RunningCommand::start(&command.session, request);
        running.started().await?;

        let reader = |packets| ChildOutput::new(packets, running.lost());
        Ok(Self {
            stdin,
            stdout: stdout_packets.map(reader),
            stderr: stderr_packets.map(reader),
            running,
            status: None,
            session: command.session.clone(),
            mark,
            limit_bytes: command.output_limit_bytes,
        })
    }

    /// Closes standard input, if [`Child::stdin`] still holds it, and waits for the command to exit. Read any piped
    /// output concurrently, or the command may block forever.
    ///
    /// Dropping the future leaves the command running. You can call this method again, even after the command exits.
    ///
    /// # Errors
    /// Returns [`ErrorKind::ConnectionLost`] if the connection broke before the exit status arrived, or
    /// [`ErrorKind::TimedOut`] if the command timed out.
    pub async fn wait(&mut self) -> Result<ExitStatus> {
        drop(self.stdin.take());
        if let Some(status) = &self.status {
            return Ok(status.clone());
        }
        let status = self.running.ended().await?.status;
        self.status = Some(status.clone());
        Ok(status)
    }

    /// Reads the remaining piped output and waits for the command to exit.
    ///
    /// Dropping the future terminates the command.
    ///
    /// # Errors
    /// Returns the same errors as [`Child::wait`], or [`ErrorKind::CommandFailed`] if a stream exceeds
    /// [`output_limit_bytes`](Command::output_limit_bytes).
    pub async fn wait_with_output(mut self) -> Result<Output> {
        drop(self.stdin.take());
        let stdout = self.stdout.take();
        let stderr = self.stderr.take();
        let limit = self.limit_bytes;
        let read = async |stream: Option<ChildOutput>, name| match stream {
            Some(stream) => collect(stream, limit, name).await,
            None => Ok(Vec::new()),
        };
        // Read both streams at once. Otherwise the command could block on the unread one, and never end the other.
        let streams =
            tokio::try_join!(read(stdout, "standard output"), read(stderr, "standard error"));
        if streams.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionLost) {
            // A stream only knows that it was cut off. The command's own error also gives the reason.
            self.wait().await?;
        }
        let (stdout, stderr) = streams.map_err(|e| e.vm(self.session.vm()))?;
        let status = self.wait().await?;
        Ok(Output { status, stdout, stderr })
    }

    /// Sends a signal to the command and to every process it has started, including those that run as root.
    ///
    /// # Errors
    /// Returns [`ErrorKind::ConnectionLost`] or another connection error if the signal could not be delivered.
    pub async fn signal(&self, signal: Signal) -> Result<()> {
        if self.status.is_some() {
            return Ok(());
        }
        let session = self.session.clone();
        let mark = self.mark.clone();
        // Sending may open a connection that the session keeps, so it must not belong to the caller's runtime, which
        // may shut down earlier.
        background::run(async move { signalling::send(&session, &mark, &[signal]).await }).await
    }

    /// Sends `TERM` to the command and every process it has started, followed by `KILL` after 2 s, and waits for them
    /// to exit. Unread piped output is discarded.
    ///
    /// # Errors
    /// Returns the same errors as [`Child::wait`].
    pub async fn end(&mut self) -> Result<ExitStatus> {
        self.running.send(Control::End);
        self.wait().await
    }

    /// Sends `KILL` to the command and every process it has started, and waits for them to exit. Unread piped output is
    /// discarded.
    ///
    /// # Errors
    /// Returns the same errors as [`Child::wait`].
    pub async fn kill(&mut self) -> Result<ExitStatus> {
        self.running.send(Control::Kill);
        self.wait().await
    }

    /// Closes the command's streams and then ends it, for a caller that no longer reads its output.
    pub(super) async fn hang_up(&mut self) {
        self.running.send(Control::HangUp);
        // The channel is closed, so the command's status never arrives.
        drop(self.running.ended().await);
    }

    /// Resizes the command's terminal. Does nothing if the command is not running in a terminal.
    pub fn resize(&self, columns: u32, rows: u32) {
        self.running.send(Control::Resize { columns, rows });
    }
}

/// Returns the sink for one output stream and, if the stream is piped, the receiver of its packets.
fn output_pipe(is_piped: bool) -> (Sink, Option<mpsc::Receiver<Bytes>>) {
    if !is_piped {
        return (Sink::Discard, None);
    }
    let (sender, receiver) = mpsc::channel(STREAM_PACKETS);
    (Sink::Stream(sender), Some(receiver))
}

/// Reads a stream to its end. Fails if it is longer than `limit` bytes.
async fn collect(mut stream: ChildOutput, limit: u64, name: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The extra byte distinguishes a stream of exactly the limit from a longer one.
    (&mut stream).take(limit.saturating_add(1)).read_to_end(&mut bytes).await.map_err(|e| {
        Error::new(ErrorKind::ConnectionLost, format!("cannot read the command's {name}")).source(e)
    })?;
    if bytes.len() as u64 > limit {
        return Err(Error::new(
            ErrorKind::CommandFailed,
            format!("the command wrote more than {limit} bytes to {name}"),
        )
        .hint("raise output_limit_bytes, or read the stream while the command runs"));
    }
    Ok(bytes)
}

/// The standard input of a [`Child`]. Dropping it or shutting it down sends end-of-file to the command.
#[derive(Debug)]
pub struct ChildStdin(DuplexStream);

impl AsyncWrite for ChildStdin {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// The standard output or standard error of a [`Child`].
///
/// The stream reaches end-of-file when the command exits. If the connection is lost, reads fail with
/// [`io::ErrorKind::ConnectionReset`]. Once the stream is dropped, anything the command writes to it is discarded.
#[derive(Debug)]
pub struct ChildOutput {
    packets: mpsc::Receiver<Bytes>,
    /// The unread rest of the last packet.
    current: Bytes,
    /// Tells a lost connection from end-of-file, once `packets` is closed.
    lost: Arc<AtomicBool>,
}

impl ChildOutput {
    pub(super) fn new(packets: mpsc::Receiver<Bytes>, lost: Arc<AtomicBool>) -> Self {
        Self { packets, current: Bytes::new(), lost }
    }
}

impl AsyncRead for ChildOutput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.current.is_empty() {
            match ready!(self.packets.poll_recv(cx)) {
                Some(packet) => self.current = packet,
                None if self.lost.load(Ordering::Acquire) => {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
                }
                None => return Poll::Ready(Ok(())),
            }
        }
        let count = buffer.remaining().min(self.current.len());
        buffer.put_slice(&self.current.split_to(count));
        Poll::Ready(Ok(()))
    }
}
