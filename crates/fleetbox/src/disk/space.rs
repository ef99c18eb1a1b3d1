//! Owns the size limits of images, and the check whether a disk has room for what is about to be written. It must not
//! write.

use std::os::fd::AsFd;
use std::path::Path;

use crate::base::error::{Error, ErrorKind, Result};

/// The largest disk that an image may have, in bytes. A small file can claim any size.
pub(crate) const DISK_BYTES_MAX: u64 = 2 << 40;
/// The maximum of data in an unpacked image, holes aside, and the maximum size of a fetched file, in bytes.
pub(crate) const DATA_BYTES_MAX: u64 = 128 << 30;
/// The space that stays free on a disk, in bytes: the host and the growing disks of guests need it.
pub(crate) const LEFT_FREE_BYTES: u64 = 512 << 20;

/// Refuses an image whose disk is too large, before the image is unpacked.
pub(crate) fn check_disk_bytes(size_bytes: u64, path: &Path) -> Result<()> {
    if size_bytes <= DISK_BYTES_MAX {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::ImageUnreadable,
        format!(
            "the image {} has a disk of {} GiB, but the maximum is {}",
            path.display(),
            size_bytes >> 30,
            DISK_BYTES_MAX >> 30
        ),
    )
    .hint(
        "use an image with a smaller disk; you can still give the VM a larger disk than its image",
    ))
}

/// Refuses an image that unpacks to more data than an image may have.
pub(crate) fn check_data_bytes(data_bytes: u64, path: &Path) -> Result<()> {
    if data_bytes <= DATA_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "the image {} unpacks to more than {} GiB of data",
        path.display(),
        DATA_BYTES_MAX >> 30
    );
    Err(Error::new(ErrorKind::ImageUnreadable, message).hint("use an image with less data"))
}

/// Refuses to write `needed_bytes` to the file system of `fd` if that leaves too little space.
pub(crate) fn check_room(
    fd: impl AsFd,
    path: &Path,
    action: &str,
    needed_bytes: u64,
) -> Result<()> {
    let free_bytes = free_bytes_of(fd, path)?;
    let needed_bytes = needed_bytes.saturating_add(LEFT_FREE_BYTES);
    if needed_bytes <= free_bytes {
        return Ok(());
    }
    Err(no_space_error(action, needed_bytes, free_bytes))
}

/// The bytes that an ordinary user may still write on the file system of the open file `fd`.
pub(crate) fn free_bytes_of(fd: impl AsFd, path: &Path) -> Result<u64> {
    let stat = rustix::fs::fstatvfs(fd)
        .map_err(|e| Error::io("check the free space in", path, e.into()))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

fn no_space_error(action: &str, needed_bytes: u64, free_bytes: u64) -> Error {
    Error::new(
        ErrorKind::NoSpace,
        format!("{} MiB are needed to {action}, but only {} MiB are free", needed_bytes >> 20, free_bytes >> 20),
    )
    .hint(
        "free some space, remove unused images with `fleetbox image rm`, or point FLEETBOX_HOME at a larger disk",
    )
}
