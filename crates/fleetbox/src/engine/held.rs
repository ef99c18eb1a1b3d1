//! Owns a handle's hold on its running VM. It cuts off the VM's connections as soon as the VM or its
//! holder ends, so that no call waits for a guest that is gone. It must not ask the holder for anything.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::base::erased::task;
use crate::base::error::{ErrorKind, Result};
use crate::base::{background, timeouts};
use crate::control::client::{Client, Hold};
use crate::model::spec::Name;
use crate::ssh::{Session, WeakSession};

/// A hold that a task watches. Dropping it releases the hold.
pub(crate) struct WatchedHold {
    socket: OwnedFd,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl WatchedHold {
    /// Starts the watching task. It outlives the caller's runtime, because the VM may be used from another one.
    pub(crate) fn new(hold: Hold, vm: Name, session: &Session) -> Result<Self> {
        let socket = hold.socket()?;
        let _context = background::runtime().enter();
        let task = task::spawn(watch(hold.moved()?, vm, session.downgrade(), None));
        Ok(Self { socket, task: Some(task) })
    }

    /// Releases a hold that another one has replaced. Its task would take that for the holder's end, and cut off the
    /// connections.
    pub(crate) async fn retire(mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            // The outcome only tells whether the task had ended before.
            drop(task.await);
        }
    }

    /// Releases the hold, and returns when the holder has noticed that or is gone. A holder that hangs is waited for no
    /// longer than for an answer.
    pub(crate) async fn let_go(self) {
        let noted = tokio::time::timeout(timeouts::HOLDER_REPLY, release_and_wait(&self.socket));
        match noted.await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => log::debug!("cannot release a VM: {e}"),
            Err(_) => log::warn!("the holder did not acknowledge the release of a VM"),
        }
    }
}

/// Closes this side of the connection, and waits until the holder has closed the other side, which it does once it has
/// forgotten the hold. The watching task reads from the same connection, but the end of a connection is seen by all
/// readers.
async fn release_and_wait(socket: &OwnedFd) -> io::Result<()> {
    rustix::net::shutdown(socket, rustix::net::Shutdown::Write)?;
    let socket = std::os::unix::net::UnixStream::from(socket.try_clone()?);
    socket.set_nonblocking(true)?;
    let mut socket = tokio::net::UnixStream::from_std(socket)?;
    // The events that were still on their way are not needed any more.
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

impl Drop for WatchedHold {
    fn drop(&mut self) {
        // The watching task reads from the same connection, and ends with it. An error means that the holder is gone.
        let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
    }
}

/// Cuts off the connections of a handle that does not keep its VM, when the VM or its holder ends.
pub(crate) struct FoundWatch {
    client: Client,
    vm: Name,
    session: OnceLock<WeakSession>,
    watched: tokio::sync::Mutex<Option<WatchedHold>>,
    /// Whether the VM that was watched has ended.
    has_ended: Arc<AtomicBool>,
}

impl FoundWatch {
    pub(crate) fn new(client: Client, vm: Name) -> Self {
        let (session, watched) = (OnceLock::new(), tokio::sync::Mutex::default());
        Self { client, vm, session, watched, has_ended: Arc::default() }
    }

    /// Sets whose connections are cut off; to be called once.
    pub(crate) fn of(&self, session: &Session) {
        let _ = self.session.set(session.downgrade());
    }

    /// Watches the VM, unless that is done already.
    pub(crate) async fn begin(&self) {
        if let Err(e) = self.try_begin().await {
            // If the VM does not run, dialling tells why.
            log::debug!("{} is not watched: {}", self.vm, e.report());
        }
    }

    async fn try_begin(&self) -> Result<()> {
        let mut watched = self.watched.lock().await;
        if watched.is_some() && !self.has_ended.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(session) = self.session.get().cloned() else { return Ok(()) };
        // This keeps the holder, which tells the end of the VM, but not the VM.
        let hold = self.client.hold(None).await?;
        let socket = hold.socket()?;
        self.has_ended.store(false, Ordering::Relaxed);
        let _context = background::runtime().enter();
        task::spawn(watch(hold.moved()?, self.vm.clone(), session, Some(self.has_ended.clone())));
        *watched = Some(WatchedHold { socket, task: None });
        Ok(())
    }
}

/// Watches the VM until the hold is released. With `over`, it releases the hold itself when the VM ends.
async fn watch(mut hold: Hold, vm: Name, session: WeakSession, has_ended: Option<Arc<AtomicBool>>) {
    loop {
        let mut lost = None;
        let why = match hold.next().await {
            Ok(ended) if ended.vm == vm => Some(ended.why),
            Ok(_) => continue,
            Err(e) => {
                lost = (e.kind() == ErrorKind::HostUnreachable).then(|| e.line());
                None
            }
        };
        // Without a session there are no connections to cut off.
        let Some(session) = session.upgrade() else { return };
        // A VM that is kept may be started again under the same hold.
        let is_last = why.is_none() || has_ended.is_some();
        if let Some(has_ended) = &has_ended {
            has_ended.store(true, Ordering::Relaxed);
            if let Ok(socket) = hold.socket() {
                drop(WatchedHold { socket, task: None });
            }
        }
        let why = why.map(|why| format!("the VM stopped: {why}")).or(lost);
        session.cut_off(why.as_deref().unwrap_or("the VM's holder exited"));
        if is_last {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn letting_go_returns_when_the_holder_has_forgotten_the_hold() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let forgotten = Arc::new(AtomicBool::new(false));
        let holder = std::thread::spawn({
            let forgotten = forgotten.clone();
            move || {
                theirs.write_all(b"an event\n").unwrap();
                assert_eq!(theirs.read(&mut [0]).unwrap(), 0);
                std::thread::sleep(Duration::from_millis(50));
                forgotten.store(true, Ordering::SeqCst);
            }
        });
        WatchedHold { socket: ours.into(), task: None }.let_go().await;
        assert!(forgotten.load(Ordering::SeqCst));
        holder.join().unwrap();
    }

    #[tokio::test]
    async fn letting_go_of_a_dead_holder_returns_at_once() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        drop(theirs);
        let let_go = WatchedHold { socket: ours.into(), task: None }.let_go();
        let waited = tokio::time::timeout(timeouts::HOLDER_REPLY / 2, let_go).await;
        assert!(waited.is_ok(), "it waits for an answer of the holder");
    }
}
