//! Owns the caller's handle to a running command: its streams, its end, and signals to it. It must not know how they
//! travel.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;

use super::command::{Command, Signal};
use super::end::{self, CommandMark};
use super::running::{CommandRequest, Control, RunningCommand};
use super::session::Session;
use super::sink::Sink;
use crate::base::background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::{ExitStatus, Output};

/// How many bytes a writer to standard input may be ahead of the connection.
const STDIN_BYTES: usize = 256 * 1024;
/// How many packets the task may read ahead of a stream's reader, in addition to what the connection buffers.
const STREAM_PACKETS: usize = 8;

/// A running command, from [`Command::spawn`].
///
/// Dropping it ends the command, as [`Command`] describes. To let a command run on, keep the `Child`, or start the
/// command as a service of the guest.
#[derive(Debug)]
pub struct Child {
    /// Standard input, if it is piped. Dropping it, or shutting it down, ends the input.
    pub stdin: Option<ChildStdin>,
    /// Standard output, if it is piped.
    pub stdout: Option<ChildOutput>,
    /// Standard error, if it is piped. It is `None` if the command runs in a terminal.
    pub stderr: Option<ChildOutput>,
    running: RunningCommand,
    status: Option<ExitStatus>,
    session: Session,
    mark: CommandMark,
    limit_bytes: u64,
}

impl Child {
    pub(super) async fn spawn(
        command: &Command,
        adjust: impl FnOnce(&mut CommandRequest),
    ) -> Result<Self> {
        let (stdin, stdout, stderr) = command.pipes();
        let stream = |piped: bool| {
            let (sender, receiver) = mpsc::channel(STREAM_PACKETS);
            if piped { (Sink::Stream(sender), Some(receiver)) } else { (Sink::Discard, None) }
        };
        let ((out, stdout), (err, stderr)) = (stream(stdout), stream(stderr));
        let mut request = command.request(out, err, stdin)?;
        let stdin = stdin.then(|| {
            let (near, far) = tokio::io::duplex(STDIN_BYTES);
            request.input = Some(Box::new(far));
            ChildStdin(near)
        });
        adjust(&mut request);
        let mark = request.mark.clone();
        let mut running = RunningCommand::start(&command.session, request);
        running.started().await?;
        let reader = |packets| ChildOutput::new(packets, running.lost());
        Ok(Self {
            stdin,
            stdout: stdout.map(reader),
            stderr: stderr.map(reader),
            running,
            status: None,
            session: command.session.clone(),
            mark,
            limit_bytes: command.output_limit_bytes,
        })
    }

    /// Closes standard input, if [`Child::stdin`] still holds it, and waits for the command to end. Read piped output
    /// at the same time, or the command may never end.
    ///
    /// # Errors
    /// [`ErrorKind::ConnectionLost`] if the connection broke and the exit status will never be known,
    /// [`ErrorKind::TimedOut`].
    ///
    /// Dropping the future leaves the command running. You may call this again, also after the command has ended.
    pub async fn wait(&mut self) -> Result<ExitStatus> {
        drop(self.stdin.take());
        if let Some(status) = &self.status {
            return Ok(status.clone());
        }
        let status = self.running.ended().await?.status;
        self.status = Some(status.clone());
        Ok(status)
    }

    /// Reads the rest of the piped streams and waits for the command to end.
    ///
    /// # Errors
    /// As for [`Child::wait`], and [`ErrorKind::CommandFailed`] if a stream is longer than
    /// [`output_limit_bytes`](Command::output_limit_bytes).
    ///
    /// Dropping the future ends the command.
    pub async fn wait_with_output(mut self) -> Result<Output> {
        drop(self.stdin.take());
        let (stdout, stderr) = (self.stdout.take(), self.stderr.take());
        let limit = self.limit_bytes;
        let read = async |stream: Option<ChildOutput>, name| match stream {
            Some(stream) => collect(stream, limit, name).await,
            None => Ok(Vec::new()),
        };
        let streams =
            tokio::try_join!(read(stdout, "standard output"), read(stderr, "standard error"));
        if streams.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionLost) {
            // The command's own error says why.
            self.wait().await?;
        }
        let (stdout, stderr) = streams.map_err(|e| e.vm(self.session.vm()))?;
        let status = self.wait().await?;
        Ok(Output { status, stdout, stderr })
    }

    /// Sends a signal to the command and to every process it has started, including those that run as root.
    ///
    /// # Errors
    /// [`ErrorKind::ConnectionLost`] and the other connection errors if the signal could not be delivered.
    pub async fn signal(&self, signal: Signal) -> Result<()> {
        if self.status.is_some() {
            return Ok(());
        }
        let (session, mark) = (self.session.clone(), self.mark.clone());
        background::run(async move { end::signal(&session, &mark, &[signal]).await }).await
    }

    /// Ends the command and every process it has started with `TERM`, and with `KILL` after 2 s, and waits until they are
    /// gone. Piped output that was not read is dropped.
    ///
    /// # Errors
    /// As for [`Child::wait`].
    pub async fn end(&mut self) -> Result<ExitStatus> {
        self.running.send(Control::End);
        self.wait().await
    }

    /// Ends the command and every process it has started with `KILL`, and waits until they are gone. Piped output that
    /// was not read is dropped.
    ///
    /// # Errors
    /// As for [`Child::wait`].
    pub async fn kill(&mut self) -> Result<ExitStatus> {
        self.running.send(Control::Kill);
        self.wait().await
    }

    pub(super) async fn hang_up(&mut self) {
        self.running.send(Control::HangUp);
        // The channel is closed, so the command's status never arrives.
        drop(self.running.ended().await);
    }

    /// Tells the command's terminal its new size, in characters and lines. Does nothing for a command without a
    /// terminal.
    pub fn resize(&self, columns: u32, rows: u32) {
        self.running.send(Control::Resize { columns, rows });
    }
}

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
        .hint("raise output_limit_bytes, or read the stream as it comes"));
    }
    Ok(bytes)
}

/// Standard input of a [`Child`]. Shutting it down, or dropping it, ends the command's input.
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

/// Standard output or standard error of a [`Child`]. It ends when the command ends. If the connection is lost, reading
/// fails with [`io::ErrorKind::ConnectionReset`]. After it is dropped, further output of the command is discarded.
#[derive(Debug)]
pub struct ChildOutput {
    packets: mpsc::Receiver<Bytes>,
    current: Bytes,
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
