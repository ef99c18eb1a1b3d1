//! Finds the data in a sparse file without reading it, so that callers can skip the holes (`SEEK_DATA` and `SEEK_HOLE`
//! in lseek(2)).

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

/// The unit of a file's block count in stat(2).
const STAT_BLOCK_BYTES: u64 = 512;

/// The disk space that a file occupies, which is less than its length if it has holes.
pub(crate) fn allocated_bytes(file: &Metadata) -> u64 {
    file.blocks().saturating_mul(STAT_BLOCK_BYTES)
}

/// Returns the first range of data at or after `offset`, or `None` if only holes follow. On a file system that cannot
/// report holes, the whole file counts as data.
pub(crate) fn next_data_range(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let start = match seek(file, SeekFrom::Data(offset)) {
        // There is no data between `offset` and the end of the file.
        Err(Errno::NXIO) => return Ok(None),
        // The file system does not support this kind of seek.
        Err(Errno::INVAL) => offset,
        result => result?,
    };
    let end = match seek(file, SeekFrom::Hole(start)) {
        Err(Errno::NXIO | Errno::INVAL) => file.metadata()?.len(),
        result => result?,
    };
    Ok((start < end).then_some(start..end))
}
