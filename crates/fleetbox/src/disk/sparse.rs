//! Copies and writes *sparse* files, which have holes instead of stored zeros.
//!
//! Disk images are mostly zeros, and would otherwise take their full size on the host. Reading skips the source's
//! holes, and writing skips runs of zeros, so a copy is sparse even if its source is not.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{OFlags, SeekFrom};

use crate::base::error::{Error, Result};
use crate::sys::nofollow;

const BUFFER_BYTES: usize = 1 << 20;
/// Zeros are skipped in chunks of this size. Smaller chunks would cost more system calls than they save.
const HOLE_BYTES: usize = 16 << 10;
static ZEROS: [u8; HOLE_BYTES] = [0; HOLE_BYTES];

/// Copies a file to a path that must not exist yet, and syncs the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let failed = |e| Error::io("write", to, e);
    let source = nofollow::open_file(from, OFlags::RDONLY).map_err(failed)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
    let target = nofollow::open_file(to, flags).map_err(failed)?;
    copy_into(&source, from, &target, |_, _| Ok(()))?;
    target.sync_all().map_err(failed)
}

/// Copies `source` into the empty file `target`. `source_path` is only for error messages.
///
/// `progress` receives the bytes done so far and the total, and can stop the copy by returning an error.
pub(crate) fn copy_into(
    source: &File,
    source_path: &Path,
    target: &File,
    progress: impl Fn(u64, u64) -> Result<()>,
) -> Result<()> {
    let failed = |e| Error::io("copy", source_path, e);
    let total_bytes = source.metadata().map_err(failed)?.len();
    // The target starts out as one large hole.
    target.set_len(total_bytes).map_err(failed)?;

    let mut buffer = vec![0; BUFFER_BYTES];
    let mut done_bytes = 0;
    while let Some(offset) = next_data(source, done_bytes, total_bytes).map_err(failed)? {
        let remaining_bytes = usize::try_from(total_bytes - offset).unwrap_or(usize::MAX);
        let data = &mut buffer[..BUFFER_BYTES.min(remaining_bytes)];
        source.read_exact_at(data, offset).map_err(failed)?;
        write(target, data, offset).map_err(failed)?;

        done_bytes = offset + data.len() as u64;
        progress(done_bytes, total_bytes)?;
    }
    progress(total_bytes, total_bytes)
}

/// Writes `data` at `offset`, but keeps the file's holes wherever a whole chunk of `data` is zero.
pub(crate) fn write(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    // Comparing slices is a memcmp, which is fast even in a debug build, and stops at the first byte that is not zero.
    let is_zero = |chunk: &[u8]| *chunk == ZEROS[..chunk.len()];
    let chunks: Vec<&[u8]> = data.chunks(HOLE_BYTES).collect();

    // Handle adjacent chunks of the same kind together, to save system calls.
    let mut start = 0;
    for run in chunks.chunk_by(|one, next| is_zero(one) == is_zero(next)) {
        let end = start + run.iter().map(|chunk| chunk.len()).sum::<usize>();
        if is_zero(run[0]) {
            // The zeros cannot simply be skipped, because the file may already contain data here.
            clear(file, offset + start as u64, offset + end as u64)?;
        } else {
            file.write_all_at(&data[start..end], offset + start as u64)?;
        }
        start = end;
    }
    Ok(())
}

/// Makes `start..end` read as zeros. Existing data is overwritten in small steps, and the holes between are skipped,
/// because writing zeros into a hole would allocate space for it.
pub(crate) fn clear(file: &File, mut start: u64, end: u64) -> io::Result<()> {
    while let Some(offset) = next_data(file, start, end)? {
        let length = (end - offset).min(HOLE_BYTES as u64);
        file.write_all_at(&ZEROS[..length as usize], offset)?;
        start = offset + length;
    }
    Ok(())
}

/// Returns the first offset in `start..end` that is not in a hole.
fn next_data(file: &File, start: u64, end: u64) -> io::Result<Option<u64>> {
    let offset = match rustix::fs::seek(file, SeekFrom::Data(start)) {
        Ok(offset) => offset.max(start),
        // The rest of the file is a hole.
        Err(rustix::io::Errno::NXIO) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    Ok((offset < end).then_some(offset))
}
