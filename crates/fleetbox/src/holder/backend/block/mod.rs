//! Serves a VM's disks from the holder (the process that runs a cluster's VMs) over the network block device protocol
//! (NBD), for the cases in which the VMM cannot open the disk's qcow2 files itself. The content of a disk is never
//! interpreted.
//!
//! `protocol` reads the VMM's requests and passes them to a `BlockDevice` (see `device`), which is one of two kinds:
//!
//! - A `DurableDisk` (`durable`) loses its unflushed writes in a power cut. Killing a VMM would not achieve that,
//!   because its writes are already in the host's page cache. So writes wait in a `cache`, which overflows into a
//!   `spill` file, until the guest flushes. `flush_watch` can aim a power cut at a certain flush, and `crash_layer`
//!   lets a crash test present the disk as it would be after a crash.
//! - A `GuestDisk` (`guest_disk`) has no cache. The `vz` backend uses it, because Apple's framework cannot read qcow2.
//!
//! Both use `countdown` to fail a single request, and both store the data in the disk's qcow2 overlay.

mod cache;
mod countdown;
mod crash_layer;
mod device;
mod durable;
mod flush_watch;
mod guest_disk;
mod protocol;
mod spill;

pub(crate) use self::durable::DurableDisk;
pub(super) use self::guest_disk::GuestDisk;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::protocol::fuzz;

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;

use crate::base::timeouts;
use crate::disk::qcow2::{DiskChain, WritableChain};
use crate::model::disk::DiskPlan;
use crate::model::plan::BootPlan;
use crate::sys::nofollow;

/// How long a start waits for the disk's previous server, which may still be finishing a flush.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// The buffer size of an NBD socket. The default on macOS is 8 KiB, which only holds two blocks.
const SOCKET_BYTES: usize = 256 << 10;

fn enlarge_buffers(socket: &UnixStream) -> io::Result<()> {
    let socket = socket2::SockRef::from(socket);
    socket.set_send_buffer_size(SOCKET_BYTES)?;
    socket.set_recv_buffer_size(SOCKET_BYTES)
}

/// Opens an extra disk, or the root disk if `extra` is `None`, along with its backing files.
///
/// The top overlay stays locked for as long as it is open. A boot after a power cut therefore waits here until the
/// previous server has written its last blocks.
async fn open(plan: &BootPlan, extra: Option<&DiskPlan>) -> io::Result<WritableChain> {
    let top = match extra {
        Some(disk) => &disk.file,
        None => &plan.disk,
    };
    let file = nofollow::open_file(top, OFlags::RDWR)?;
    lock(&file).await?;

    // The chain takes the overlays from the top down, but an extra disk lists its layers from the bottom up.
    let mut overlays = vec![top];
    let base = if let Some(disk) = extra {
        overlays.extend(disk.layers.iter().rev());
        disk.base.as_ref()
    } else {
        overlays.extend(&plan.layers);
        Some(&plan.image)
    };
    let chain = match base {
        Some(base) => DiskChain::open(&plan.state_dir, base, overlays),
        None => DiskChain::open_without_base(overlays),
    };

    // An ephemeral disk is deleted with its VM. Nobody reads it after a crash of the host, so it is never synced.
    let syncs = !plan.ephemeral;
    WritableChain::new(chain.map_err(io::Error::other)?, file, syncs)
}

/// Copies the overlay into the existing file at `target`, and returns that file, which is not synced yet.
fn copy_overlay(overlay: &Path, target: &Path) -> io::Result<File> {
    let mut target = nofollow::open_file(target, OFlags::WRONLY | OFlags::TRUNC)?;
    io::copy(&mut nofollow::open_file(overlay, OFlags::RDONLY)?, &mut target)?;
    Ok(target)
}

/// Takes an exclusive lock on the file, and waits up to [`LOCK_TIMEOUT`] for it.
async fn lock(file: &File) -> io::Result<()> {
    let began = Instant::now();
    let mut backoff = timeouts::DISK_LOCK_POLL;
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) if began.elapsed() < LOCK_TIMEOUT => {
                backoff.pause().await;
            }
            Err(Errno::WOULDBLOCK) => {
                return Err(io::Error::other("another process is using the VM's disk"));
            }
            locked => return Ok(locked?),
        }
    }
}

#[cfg(test)]
mod tests;
