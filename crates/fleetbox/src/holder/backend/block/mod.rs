//! Owns disks that the holder serves to a VMM by the network block device protocol, as their guests see them. It must not
//! know what is on a disk.
//!
//! A [`DurableDisk`] has a write cache that a power cut loses. A [`GuestDisk`] has none.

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

/// How long a start waits for the VM that had the durable disk before: its server may still be finishing a
/// flush.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);

/// The room of a socket that carries a disk. macOS gives a socket 8 KiB, which two blocks fill.
const SOCKET_BYTES: usize = 256 << 10;

fn enlarge_buffers(socket: &UnixStream) -> io::Result<()> {
    let socket = socket2::SockRef::from(socket);
    socket.set_send_buffer_size(SOCKET_BYTES)?;
    socket.set_recv_buffer_size(SOCKET_BYTES)
}

/// Opens the root disk or an extra one. If another thread still serves it, this waits until that has written its cache.
async fn open(plan: &BootPlan, extra: Option<&DiskPlan>) -> io::Result<WritableChain> {
    let (top, layers, base): (_, Vec<_>, _) = match extra {
        Some(disk) => (&disk.file, disk.layers.iter().rev().collect(), disk.base.as_ref()),
        None => (&plan.disk, plan.layers.iter().collect(), Some(&plan.image)),
    };
    let file = nofollow::open_file(top, OFlags::RDWR)?;
    lock(&file).await?;
    let overlays = std::iter::once(top).chain(layers);
    let chain = match base {
        Some(base) => DiskChain::open(&plan.state_dir, base, overlays),
        None => DiskChain::on_zeros(overlays),
    };
    // Nobody reads an ephemeral disk after a crash of the host.
    WritableChain::new(chain.map_err(io::Error::other)?, file, !plan.ephemeral)
}

/// Gives the file at `target` the content of the overlay, and returns that file.
fn copy_overlay(overlay: &Path, target: &Path) -> io::Result<File> {
    let mut target = nofollow::open_file(target, OFlags::WRONLY | OFlags::TRUNC)?;
    io::copy(&mut nofollow::open_file(overlay, OFlags::RDONLY)?, &mut target)?;
    Ok(target)
}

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

/// Serves an empty disk with a write cache until the client leaves.
#[cfg(feature = "unstable-bench")]
pub fn serve_blank_disk(socket: &UnixStream, size_bytes: u64) -> io::Result<()> {
    enlarge_buffers(socket)?;
    let mut cache = cache::Cache::new(tempfile::tempfile()?, size_bytes, tempfile::tempfile()?);
    protocol::serve(socket, &mut cache, size_bytes).map(drop)
}

#[cfg(test)]
mod tests;
