//! Owns disks that the holder serves to a monitor by the network block device protocol. It must not know what is on a
//! disk.
//!
//! [`serve`] serves the bytes of an overlay's file, for a monitor that reads qcow2 itself. Its write cache does not survive a
//! power cut: what the monitor wrote since its last flush is in memory, and is lost with the monitor unless the monitor
//! disconnects properly. [`GuestDisk`] serves the disk as the guest sees it.

mod cache;
mod device;
mod guest_disk;
mod protocol;

pub(super) use self::guest_disk::GuestDisk;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::protocol::fuzz;

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;

use self::cache::Cache;
use self::device::BlockDevice;
use crate::base::timeouts;
use crate::sys::nofollow;

/// How long a start waits for the machine that had the durable disk before: that machine has at most a full cache to
/// write.
const DURABLE_LOCK: Duration = Duration::from_secs(20);
/// The bytes that the file may have beside the guest's data: tables of one part in 4096 and a reserve (qcow2,
/// "Cluster mapping": 8 bytes of tables and 2 of counts for each 64 KiB).
const TABLES_SHARE: u64 = 4096;
const TABLES_RESERVE_BYTES: u64 = 64 << 20;
const EXPORT_ALIGNMENT_BYTES: u64 = 64 << 10;

/// The room of a socket that carries a disk. macOS gives a socket 8 KiB, which two blocks fill.
const SOCKET_BYTES: usize = 256 << 10;

fn widen(socket: &UnixStream) -> io::Result<()> {
    let socket = socket2::SockRef::from(socket);
    socket.set_send_buffer_size(SOCKET_BYTES)?;
    socket.set_recv_buffer_size(SOCKET_BYTES)
}

/// Serves the qcow2 file at `path`, in which the guest sees a disk of `disk_bytes`, on a thread until the other end of
/// the returned socket is closed. If another thread still serves the file, this waits until that thread has written
/// its cache and exited.
pub(super) async fn serve(path: &Path, disk_bytes: u64) -> io::Result<UnixStream> {
    let file = nofollow::open_file(path, OFlags::RDWR)?;
    lock(&file).await?;
    let (ours, theirs) = UnixStream::pair()?;
    widen(&ours).and_then(|()| widen(&theirs))?;
    let size_bytes = export_bytes(disk_bytes);
    let name = path.display().to_string();
    thread::Builder::new().name("disk".into()).spawn(move || {
        if let Err(e) = run(file, size_bytes, &ours) {
            log::warn!("serve {name}: {e}");
        }
    })?;
    Ok(theirs)
}

async fn lock(file: &File) -> io::Result<()> {
    let began = Instant::now();
    let mut backoff = timeouts::DISK_LOCK_POLL;
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) if began.elapsed() < DURABLE_LOCK => {
                backoff.pause().await;
            }
            Err(Errno::WOULDBLOCK) => {
                return Err(io::Error::other("another process uses the VM's disk"));
            }
            locked => return Ok(locked?),
        }
    }
}

/// The size that the monitor sees. It cannot make the file grow beyond this.
fn export_bytes(disk_bytes: u64) -> u64 {
    let tables = disk_bytes / TABLES_SHARE + TABLES_RESERVE_BYTES;
    (disk_bytes + tables).next_multiple_of(EXPORT_ALIGNMENT_BYTES)
}

fn run(file: File, size_bytes: u64, socket: &UnixStream) -> io::Result<()> {
    let mut cache = Cache::new(file, size_bytes);
    match protocol::serve(socket, &mut cache, size_bytes)? {
        protocol::ClientEnd::Goodbye => cache.flush(),
        protocol::ClientEnd::Lost => {
            if cache.unflushed_bytes() > 0 {
                log::info!("{} bytes were not flushed and are lost", cache.unflushed_bytes());
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests;
