//! Watches a running VM on behalf of a handle, and cuts off the handle's connections as soon as the VM or its holder
//! exits. Otherwise a call could keep waiting for a guest that is gone.
//!
//! The *holder* is the process that runs a cluster's VMs, and a *hold* is an open connection to it. It keeps the holder
//! alive, and optionally one VM, and the holder reports on it whenever a VM exits. [`WatchedHold`] serves a handle that
//! keeps its VM running, and [`UnheldVmWatch`] serves a handle that does not, such as one from `Vm::find`.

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

/// A hold whose events a background task reads. Dropping it releases the hold.
pub(crate) struct WatchedHold {
    /// A second descriptor of the hold's connection. The task owns the first.
    socket: OwnedFd,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl WatchedHold {
    /// Starts the watching task. It outlives the caller's runtime, because the VM may be used from another one.
    pub(crate) fn new(hold: Hold, vm: Name, session: &Session) -> Result<Self> {
        let socket = hold.socket()?;
        // Inside this context, `moved` registers the connection with fleetbox's background runtime. The task only gets
        // a weak reference to the session, so that it does not keep the SSH connections open.
        let _context = background::runtime().enter();
        let task = task::spawn(watch(hold.moved()?, vm, session.downgrade(), None));
        Ok(Self { socket, task: Some(task) })
    }

    /// Releases a hold that another one has replaced. The task is stopped first, because it would mistake the closed
    /// connection for the holder's exit and cut off the session.
    pub(crate) async fn retire(mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            // The outcome only tells whether the task had ended before.
            drop(task.await);
        }
    }

    /// Releases the hold, and waits until the holder has noticed or has exited. If the holder hangs, this gives up
    /// after the usual reply timeout.
    pub(crate) async fn let_go(self) {
        match tokio::time::timeout(timeouts::HOLDER_REPLY, release_and_wait(&self.socket)).await {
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
    // Discard any events that are still in flight.
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

impl Drop for WatchedHold {
    fn drop(&mut self) {
        // The watching task reads from the same connection, and ends with it. An error means that the holder is gone.
        let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
    }
}

/// Watches a VM for a handle that does not keep it running. The watch only begins when the handle connects to the
/// guest.
pub(crate) struct UnheldVmWatch {
    client: Client,
    vm: Name,
    session: OnceLock<WeakSession>,
    watched: tokio::sync::Mutex<Option<WatchedHold>>,
    /// Set when the watched VM has stopped, so that the next connection starts a new watch.
    has_ended: Arc<AtomicBool>,
}

impl UnheldVmWatch {
    pub(crate) fn new(client: Client, vm: Name) -> Self {
        Self {
            client,
            vm,
            session: OnceLock::new(),
            watched: tokio::sync::Mutex::default(),
            has_ended: Arc::default(),
        }
    }

    /// Sets the session whose connections are cut off. Only the first call has an effect.
    pub(crate) fn of(&self, session: &Session) {
        let _ = self.session.set(session.downgrade());
    }

    /// Starts watching the VM, unless it is already being watched.
    pub(crate) async fn begin(&self) {
        if let Err(e) = self.try_begin().await {
            // If the VM is not running, the connection attempt that follows reports why.
            log::debug!("{} is not watched: {}", self.vm, e.report());
        }
    }

    async fn try_begin(&self) -> Result<()> {
        let mut watched = self.watched.lock().await;
        if watched.is_some() && !self.has_ended.load(Ordering::Relaxed) {
            return Ok(());
        }
        let Some(session) = self.session.get().cloned() else { return Ok(()) };

        // A hold without a VM name receives the holder's events, but does not keep the VM running.
        let hold = self.client.hold(None).await?;
        let socket = hold.socket()?;
        self.has_ended.store(false, Ordering::Relaxed);
        let _context = background::runtime().enter();
        task::spawn(watch(hold.moved()?, self.vm.clone(), session, Some(self.has_ended.clone())));
        // Only `retire` needs the task's handle, and this hold is never retired.
        *watched = Some(WatchedHold { socket, task: None });
        Ok(())
    }
}

/// Cuts off the session whenever the VM stops, and when the hold's connection ends.
///
/// An [`UnheldVmWatch`] passes `has_ended`. The first stop then sets that flag, releases the hold and ends the watch,
/// because even a hold without a VM would keep the holder alive after its VMs have stopped.
async fn watch(mut hold: Hold, vm: Name, session: WeakSession, has_ended: Option<Arc<AtomicBool>>) {
    loop {
        let event = hold.next().await;
        let reason = match &event {
            Ok(ended) if ended.vm == vm => format!("the VM stopped: {}", ended.why),
            // The holder also reports on the cluster's other members.
            Ok(_) => continue,
            Err(e) if e.kind() == ErrorKind::HostUnreachable => e.line(),
            Err(_) => "the VM's holder exited".to_owned(),
        };
        // Without a session there are no connections to cut off.
        let Some(session) = session.upgrade() else { return };

        if let Some(has_ended) = &has_ended {
            has_ended.store(true, Ordering::Relaxed);
            // The `UnheldVmWatch` still has a descriptor of this connection, so dropping `hold` would not release it.
            // Dropping a `WatchedHold` shuts the connection down.
            if let Ok(socket) = hold.socket() {
                drop(WatchedHold { socket, task: None });
            }
        }
        session.cut_off(&reason);

        // A VM that the handle keeps may be started again under the same hold, so only that case continues.
        if event.is_err() || has_ended.is_some() {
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
