//! Owns serving a VM's disk as its guest sees it, at a socket, with the faults that a test asks for. The VMM may
//! connect again at any time. It must not know the VMM.
//!
//! Apple's client sends no flush and no goodbye. So there is no cache: a write is in the overlay when it is answered.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::task::AbortHandle;

use super::countdown::SingleFaults;
use super::device::BlockDevice;
use super::protocol;
use crate::base::absent::absent_is_none;
use crate::base::erased::task;
use crate::base::mutex::unpoisoned;
use crate::disk::qcow2::WritableChain;
use crate::model::impairment::DiskImpairment;
use crate::model::plan::BootPlan;
use crate::sys::nofollow;
use crate::sys::socket_path::SocketPath;

/// A disk that is being served.
pub(in crate::holder::backend) struct GuestDisk {
    shared: Arc<SharedDisk>,
    socket: SocketPath,
    listening: AbortHandle,
    overlay: PathBuf,
}

/// The thread of a connection shares this state with the disk's owner.
struct SharedDisk {
    /// `None` once the disk is closed.
    chain: Mutex<Option<WritableChain>>,
    connection: Mutex<Option<UnixStream>>,
    impairment: Mutex<DiskImpairment>,
    impaired: Condvar,
    single: Mutex<SingleFaults>,
}

impl GuestDisk {
    /// Serves the plan's disk at a socket. If a former server still has the disk, this waits.
    pub(in crate::holder::backend) async fn serve(plan: &BootPlan) -> io::Result<Self> {
        let disk = super::open(plan, None).await?;
        let size_bytes = disk.length_bytes();
        nofollow::make_dirs(&plan.scratch)?;
        let path = plan.scratch.join("nbd");
        absent_is_none(nofollow::remove_file(&path))?;
        let socket = SocketPath::for_vmm(&path)?;
        let listener = UnixListener::bind(socket.path())?;
        let shared = Arc::new(SharedDisk {
            chain: Mutex::new(Some(disk)),
            connection: Mutex::default(),
            impairment: Mutex::default(),
            impaired: Condvar::new(),
            single: Mutex::default(),
        });
        let (served, vm) = (shared.clone(), plan.vm.clone());
        let listening = task::spawn(async move {
            let Err(e) = listen(&listener, &served, size_bytes).await;
            log::warn!("the disk of {vm} accepts no more connections: {e}");
        });
        let (listening, overlay) = (listening.abort_handle(), plan.disk.clone());
        Ok(Self { shared, socket, listening, overlay })
    }

    pub(in crate::holder::backend) fn socket(&self) -> &Path {
        self.socket.path()
    }

    pub(in crate::holder::backend) fn impair(&self, impairment: DiskImpairment) {
        *unpoisoned(&self.shared.impairment) = impairment;
        unpoisoned(&self.shared.single).set(&impairment);
        self.shared.impaired.notify_all();
    }

    /// Gives the file at `target` the content of the overlay, with all that the guest wrote. Requests wait meanwhile.
    pub(in crate::holder::backend) fn copy_to(&self, target: &Path) -> io::Result<()> {
        self.shared.with_chain(|_| super::copy_overlay(&self.overlay, target))?.sync_all()
    }

    /// Ends the service, and unlocks the overlay. A second call does nothing.
    pub(in crate::holder::backend) fn close(&self) -> io::Result<()> {
        self.disconnect();
        // The mutex stays locked, so that a second call does not return before the overlay is complete.
        let mut chain = unpoisoned(&self.shared.chain);
        chain.take().map_or(Ok(()), |mut chain| chain.flush())
    }

    fn disconnect(&self) {
        self.listening.abort();
        self.shared.replace_connection(None);
        self.impair(DiskImpairment::default());
    }
}

impl Drop for GuestDisk {
    fn drop(&mut self) {
        self.disconnect();
    }
}

/// Serves one connection at a time: a new one ends the one before.
async fn listen(
    listener: &UnixListener,
    shared: &Arc<SharedDisk>,
    size_bytes: u64,
) -> io::Result<!> {
    let turn = Arc::new(tokio::sync::Mutex::new(()));
    loop {
        let socket = match listener.accept().await {
            Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
            accepted => accepted?.0.into_std()?,
        };
        // macOS refuses options for a client that has left already.
        if let Err(e) = socket.set_nonblocking(false).and_then(|()| super::enlarge_buffers(&socket))
        {
            log::debug!("a client of a disk is not served: {e}");
            continue;
        }
        shared.replace_connection(Some(socket.try_clone()?));
        let shared = shared.clone();
        // A late write of the connection before must not overtake those of this one.
        let serving = turn.clone().lock_owned().await;
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            let _serving = serving;
            if let Err(e) = protocol::serve(&socket, &mut &*shared, size_bytes) {
                log::warn!("cannot serve a disk: {e}");
            }
            // The client may wait for this. It fails only if the client is gone.
            drop(socket.shutdown(Shutdown::Both));
        })?;
    }
}

impl SharedDisk {
    fn replace_connection(&self, new: Option<UnixStream>) {
        if let Some(old) = std::mem::replace(&mut *unpoisoned(&self.connection), new) {
            // This fails only if the connection has ended already.
            drop(old.shutdown(Shutdown::Both));
        }
    }

    fn with_chain<T>(
        &self,
        work: impl FnOnce(&mut WritableChain) -> io::Result<T>,
    ) -> io::Result<T> {
        let closed = || io::Error::other("the VM has stopped");
        work(unpoisoned(&self.chain).as_mut().ok_or_else(closed)?)
    }

    /// Fails a request of that length, or holds it back, as the impairment says. A new impairment ends the wait.
    fn admit(&self, bytes: usize, fails: fn(&DiskImpairment) -> bool) -> io::Result<()> {
        let impairment = unpoisoned(&self.impairment);
        if fails(&impairment) {
            return Err(io::Error::other("the disk is made to fail"));
        }
        let asked = *impairment;
        let time = service_time(&asked, bytes as u64);
        if !time.is_zero() {
            drop(self.impaired.wait_timeout_while(impairment, time, |now| *now == asked));
        }
        Ok(())
    }
}

/// How long a request of that length takes on a disk with these limits.
fn service_time(limits: &DiskImpairment, bytes: u64) -> Duration {
    let share =
        |amount: u64, per_s: u64| Duration::from_nanos(amount * 1_000_000_000 / per_s.max(1));
    let by_count = limits.iops.map(|iops| share(1, iops));
    let by_length = limits.kib_per_s.map(|kib| share(bytes, kib.saturating_mul(1024)));
    by_count.max(by_length).unwrap_or_default()
}

impl BlockDevice for &SharedDisk {
    fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.admit(into.len(), |disk| disk.read_errors)?;
        self.with_chain(|chain| chain.read(offset, into))
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.admit(bytes.len(), |disk| disk.write_errors)?;
        if unpoisoned(&self.single).write.fails_next() {
            return Err(io::Error::other("the write is made to fail"));
        }
        self.with_chain(|chain| chain.write_at(bytes, offset))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.with_chain(BlockDevice::flush)
    }
}

#[cfg(test)]
mod tests;
