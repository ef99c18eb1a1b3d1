//! Serves a VM's qcow2 disk as a raw disk over the network block device protocol (NBD). The `vz` backend needs this,
//! because Apple's Virtualization.framework only reads raw disks. It also applies the disk faults that a test asks for.
//! Using a raw clone of the image instead would add a second kind of disk to snapshots, layers and images, and
//! allow no such faults.
//!
//! Apple's NBD client never sends a flush or a disconnect request. So this disk has no cache, and each write is in the
//! *overlay*, the disk's topmost qcow2 file, before it is answered. The server listens on a Unix socket, to which the
//! client may reconnect at any time.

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

/// A disk that is being served. Dropping it ends the connection.
pub(in crate::holder::backend) struct GuestDisk {
    shared: Arc<SharedDisk>,
    socket: SocketPath,
    listening: AbortHandle,
    overlay: PathBuf,
}

/// The state that a connection's thread shares with the [`GuestDisk`].
struct SharedDisk {
    /// The disk's overlay and its backing files, or `None` once the disk is closed.
    chain: Mutex<Option<WritableChain>>,
    /// A handle on the current connection, through which it can be shut down.
    connection: Mutex<Option<UnixStream>>,
    impairment: Mutex<DiskImpairment>,
    /// Wakes a request that is being slowed down.
    impairment_changed: Condvar,
    single: Mutex<SingleFaults>,
}

impl GuestDisk {
    /// Serves the plan's root disk at a socket in the scratch directory. Waits if a previous server still has the disk
    /// open.
    pub(in crate::holder::backend) async fn serve(plan: &BootPlan) -> io::Result<Self> {
        let chain = super::open(plan, None).await?;
        let size_bytes = chain.length_bytes();

        nofollow::make_dirs(&plan.scratch)?;
        let path = plan.scratch.join("nbd");
        absent_is_none(nofollow::remove_file(&path))?;
        let socket = SocketPath::for_vmm(&path)?;
        let listener = UnixListener::bind(socket.path())?;

        let shared = Arc::new(SharedDisk {
            chain: Mutex::new(Some(chain)),
            connection: Mutex::default(),
            impairment: Mutex::default(),
            impairment_changed: Condvar::new(),
            single: Mutex::default(),
        });
        let served = shared.clone();
        let vm = plan.vm.clone();
        let listening = task::spawn(async move {
            let Err(e) = listen(&listener, &served, size_bytes).await;
            log::warn!("the disk of {vm} accepts no more connections: {e}");
        });
        Ok(Self { shared, socket, listening: listening.abort_handle(), overlay: plan.disk.clone() })
    }

    pub(in crate::holder::backend) fn socket(&self) -> &Path {
        self.socket.path()
    }

    /// Replaces the disk's *impairment*, its injected speed limits and errors.
    pub(in crate::holder::backend) fn impair(&self, impairment: DiskImpairment) {
        *unpoisoned(&self.shared.impairment) = impairment;
        unpoisoned(&self.shared.single).set(&impairment);
        self.shared.impairment_changed.notify_all();
    }

    /// Copies the overlay, with everything that the guest has written, to `target`. Requests wait during the copy.
    pub(in crate::holder::backend) fn copy_to(&self, target: &Path) -> io::Result<()> {
        let copy = self.shared.with_chain(|_| super::copy_overlay(&self.overlay, target))?;
        copy.sync_all()
    }

    /// Stops serving, and flushes and unlocks the overlay. A second call does nothing.
    pub(in crate::holder::backend) fn close(&self) -> io::Result<()> {
        self.disconnect();
        // The mutex is held during the flush, so that a concurrent call does not return before the overlay is complete.
        let mut guard = unpoisoned(&self.shared.chain);
        let Some(mut chain) = guard.take() else { return Ok(()) };
        chain.flush()
    }

    fn disconnect(&self) {
        self.listening.abort();
        self.shared.replace_connection(None);
        // This releases a request that is being slowed down.
        self.impair(DiskImpairment::default());
    }
}

impl Drop for GuestDisk {
    fn drop(&mut self) {
        self.disconnect();
    }
}

/// Accepts connections, and serves each on a thread. A new connection ends the previous one. There is only one client,
/// so a new connection means that it has given up on the old one.
async fn listen(
    listener: &UnixListener,
    shared: &Arc<SharedDisk>,
    size_bytes: u64,
) -> io::Result<!> {
    let server_lock = Arc::new(tokio::sync::Mutex::new(()));
    loop {
        let socket = match listener.accept().await {
            Ok((socket, _)) => socket.into_std()?,
            Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(e) => return Err(e),
        };
        // macOS refuses to set socket options if the client has already left.
        let configured =
            socket.set_nonblocking(false).and_then(|()| super::enlarge_buffers(&socket));
        if let Err(e) = configured {
            log::debug!("a client of a disk is not served: {e}");
            continue;
        }

        // The previous connection's thread may still be in the middle of a write, which must not land on top of a newer
        // one. So after ending that connection, wait until its thread releases the lock.
        shared.replace_connection(Some(socket.try_clone()?));
        let shared = shared.clone();
        let server_guard = server_lock.clone().lock_owned().await;
        std::thread::Builder::new().name("disk".into()).spawn(move || {
            let _server_guard = server_guard;
            if let Err(e) = protocol::serve(&socket, &mut &*shared, size_bytes) {
                log::warn!("cannot serve a disk: {e}");
            }
            // The client may be waiting for the connection to close, and dropping this socket would leave its clone
            // open. This only fails if the client is gone.
            drop(socket.shutdown(Shutdown::Both));
        })?;
    }
}

impl SharedDisk {
    /// Shuts down the current connection, and remembers the new one.
    fn replace_connection(&self, new: Option<UnixStream>) {
        if let Some(old) = std::mem::replace(&mut *unpoisoned(&self.connection), new) {
            // This fails only if the connection has ended already.
            drop(old.shutdown(Shutdown::Both));
        }
    }

    /// Runs `work` with the overlay locked. Fails if the disk is closed.
    fn with_chain<T>(
        &self,
        work: impl FnOnce(&mut WritableChain) -> io::Result<T>,
    ) -> io::Result<T> {
        let closed = || io::Error::other("the VM has stopped");
        work(unpoisoned(&self.chain).as_mut().ok_or_else(closed)?)
    }

    /// Applies the impairment to a request of this length: fails it if `must_fail` says so, and otherwise delays it
    /// according to the speed limits. A new impairment ends the delay.
    fn admit(&self, bytes: usize, must_fail: fn(&DiskImpairment) -> bool) -> io::Result<()> {
        let guard = unpoisoned(&self.impairment);
        let impairment = *guard;
        if must_fail(&impairment) {
            return Err(io::Error::other("the disk is made to fail"));
        }

        let delay = service_time(&impairment, bytes as u64);
        if !delay.is_zero() {
            let is_unchanged = |current: &mut DiskImpairment| *current == impairment;
            drop(self.impairment_changed.wait_timeout_while(guard, delay, is_unchanged));
        }
        Ok(())
    }
}

/// How long a request of this length takes under the stricter of the two speed limits.
fn service_time(limits: &DiskImpairment, bytes: u64) -> Duration {
    let time_at_rate =
        |amount: u64, per_s: u64| Duration::from_nanos(amount * 1_000_000_000 / per_s.max(1));
    let by_request_rate = limits.iops.map(|iops| time_at_rate(1, iops));
    let by_throughput = limits.kib_per_s.map(|kib| time_at_rate(bytes, kib.saturating_mul(1024)));
    by_request_rate.max(by_throughput).unwrap_or_default()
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
        // Unlike `BlockDevice::write`, this updates the qcow2 tables at once, since no flush may ever come.
        self.with_chain(|chain| chain.write_at(bytes, offset))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.with_chain(BlockDevice::flush)
    }
}

#[cfg(test)]
mod tests;
