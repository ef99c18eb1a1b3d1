//! Detects from metadata alone that a file is unchanged, so that its content need not be read again.
//!
//! A *stamp* is a digest of the metadata that a write changes: the inode number, the size and the timestamps. An equal
//! stamp means equal content. A different stamp means only that the content must be read and compared.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The coarsest timestamp resolution that a file system may have.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// Whether every later write is certain to change this metadata, which was read after `scanned_at`.
///
/// Two writes within one tick of the file system's clock get the same timestamp. So a file that has only just changed
/// could change again and keep its stamp.
pub(super) fn is_stamp_reliable(file: &Metadata, scanned_at: SystemTime) -> bool {
    changed_at(file) <= scanned_at - TIME_RESOLUTION
}

/// Appends the metadata from which a stamp is computed.
pub(super) fn append_stamp(file: &Metadata, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(&file.ino().to_le_bytes());
    bytes.extend_from_slice(&file.len().to_le_bytes());
    for time in &[file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()] {
        bytes.extend_from_slice(&time.to_le_bytes());
    }
}

/// The file's status change time (ctime). Unlike the modification time, no program can set it back.
pub(super) fn changed_at(file: &Metadata) -> SystemTime {
    let seconds = file.ctime().try_into().unwrap_or_default();
    let nanoseconds = file.ctime_nsec().try_into().unwrap_or_default();
    UNIX_EPOCH + Duration::new(seconds, nanoseconds)
}
