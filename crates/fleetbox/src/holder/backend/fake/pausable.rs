//! Owns a connection that stands still while the fake VM is paused. It must not know what the connection carries.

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
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> PausableStream<S> {
    pub(super) fn new(stream: S, paused: Paused) -> Self {
        Self { stream, paused, waiting: None }
    }

    fn poll_running(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.waiting.is_none() && *self.paused.borrow() {
            let mut paused = self.paused.clone();
            // If the sender is gone, so is the VM, and this connection ends, too.
            self.waiting =
                Some(Box::pin(async move { drop(paused.wait_for(|paused| !paused).await) }));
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
