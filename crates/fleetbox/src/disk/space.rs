//! Size limits for images, and a check for free space on the host.
//!
//! A file of a few megabytes can claim a disk of any size, and decompress to most of it. Code that downloads or unpacks
//! data calls these checks as it goes, so that a bad image gives an error instead of filling the host's disk.

use std::os::fd::AsFd;
use std::path::Path;

use crate::base::error::{Error, ErrorKind, Result};

/// The largest virtual disk that an image may contain.
pub(crate) const DISK_BYTES_MAX: u64 = 2 << 40;
/// The limit on the data in an unpacked image, not counting holes. It also limits the size of a download.
pub(crate) const DATA_BYTES_MAX: u64 = 128 << 30;
/// The space that must stay free, for the host itself and for the growing disks of running guests.
pub(crate) const LEFT_FREE_BYTES: u64 = 512 << 20;

/// Refuses an image whose virtual disk is larger than [`DISK_BYTES_MAX`].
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

/// Refuses an image that unpacks to more than [`DATA_BYTES_MAX`].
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

/// Fails if writing `needed_bytes` to the file system of `fd` would leave less than [`LEFT_FREE_BYTES`]. `action`
/// completes the error message "… MiB are needed to …".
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

/// The space that is available to an ordinary user on the file system of `fd`. `path` is only for the error message.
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
