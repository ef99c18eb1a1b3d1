//! Wraps a stream so that it neither reads nor writes while the fake VM is paused.
//!
//! The fake VM stands in for a real one in fleetbox's own tests. Its servers run in this process, which is never
//! paused. Blocking their connections makes the guest look frozen to its clients.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// Whether the VM is paused.
pub(super) type Paused = watch::Receiver<bool>;

pub(super) struct PausableStream<S> {
    stream: S,
    paused: Paused,
    /// Resolves when the VM resumes. It is kept between polls, so that its waker stays registered.
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> PausableStream<S> {
    pub(super) fn new(stream: S, paused: Paused) -> Self {
        Self { stream, paused, waiting: None }
    }

    /// Returns `Ready` if the VM is running. Otherwise, the task is woken when it resumes.
    fn poll_running(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.waiting.is_none() && *self.paused.borrow() {
            let mut paused = self.paused.clone();
            self.waiting = Some(Box::pin(async move {
                // An error means that the VM is gone, in which case this connection is about to end too.
                drop(paused.wait_for(|paused| !paused).await);
            }));
        }
        if let Some(waiting) = &mut self.waiting {
            ready!(waiting.as_mut().poll(context));
            self.waiting = None;
        }
        Poll::Ready(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PausableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_running(context));
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PausableStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_running(context));
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_running(context));
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_running(context));
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
