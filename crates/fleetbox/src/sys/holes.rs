//! Finds the data in a sparse file without reading it, so that callers can skip the holes (`SEEK_DATA` and `SEEK_HOLE`
//! in lseek(2)).

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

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
