//! Owns copying and writing files with holes where they have zeros. It must not know what the files are.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{OFlags, SeekFrom};

use crate::base::error::{Error, Result};
use crate::sys::nofollow;

const BLOCK_BYTES: usize = 1 << 20;
/// Zeros are left out in aligned pieces of this size. Smaller pieces cost more system calls than they save.
const HOLE_BYTES: usize = 16 << 10;
static ZEROS: [u8; HOLE_BYTES] = [0; HOLE_BYTES];

/// Copies a file with its holes to a path that does not exist, and syncs the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let io = |e| Error::io("write", to, e);
    let source = nofollow::open_file(from, OFlags::RDONLY).map_err(io)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
    let file = nofollow::open_file(to, flags).map_err(io)?;
    copy_into(&source, from, &file, |_, _| Ok(()))?;
    file.sync_all().map_err(io)
}

/// Copies `file`, which is at `path`, into the empty file `copy`. `progress` gets the bytes done so far and the total.
/// Its error ends the work.
pub(crate) fn copy_into(
    file: &File,
    path: &Path,
    copy: &File,
    progress: impl Fn(u64, u64) -> Result<()>,
) -> Result<()> {
    let io = |e| Error::io("copy", path, e);
    let length = file.metadata().map_err(io)?.len();
    copy.set_len(length).map_err(io)?;
    let (mut block, mut done) = (vec![0; BLOCK_BYTES], 0);
    while let Some(at) = next_data(file, done, length).map_err(io)? {
        let piece =
            &mut block[..BLOCK_BYTES.min(usize::try_from(length - at).unwrap_or(usize::MAX))];
        file.read_exact_at(piece, at).and_then(|()| write(copy, piece, at)).map_err(io)?;
        done = at + piece.len() as u64;
        progress(done, length)?;
    }
    progress(length, length)
}

/// Writes `data` at `offset`. Holes stay where aligned pieces of `data` are zero.
pub(crate) fn write(file: &File, data: &[u8], offset: u64) -> std::io::Result<()> {
    let pieces: Vec<&[u8]> = data.chunks(HOLE_BYTES).collect();
    let mut begin = 0;
    // Comparing slices is a memcmp: it is fast in every build profile, and ends at the first byte that is not zero.
    let is_zero = |piece: &[u8]| *piece == ZEROS[..piece.len()];
    for run in pieces.chunk_by(|one, next| is_zero(one) == is_zero(next)) {
        let end = begin + run.iter().map(|piece| piece.len()).sum::<usize>();
        let at = offset + begin as u64;
        if is_zero(run[0]) {
            clear(file, at, offset + end as u64)?;
        } else {
            file.write_all_at(&data[begin..end], at)?;
        }
        begin = end;
    }
    Ok(())
}

/// Writes zeros over existing data, and leaves holes as they are.
pub(crate) fn clear(file: &File, mut at: u64, end: u64) -> std::io::Result<()> {
    while let Some(data) = next_data(file, at, end)? {
        let length = (end - data).min(HOLE_BYTES as u64);
        file.write_all_at(&ZEROS[..length as usize], data)?;
        at = data + length;
    }
    Ok(())
}

/// The first place from `at` on that is not in a hole; `None` if there is none before `end`.
fn next_data(file: &File, at: u64, end: u64) -> std::io::Result<Option<u64>> {
    match rustix::fs::seek(file, SeekFrom::Data(at)) {
        // The rest of the file is a hole.
        Err(rustix::io::Errno::NXIO) => Ok(None),
        found => Ok(Some(found?.max(at)).filter(|data| *data < end)),
    }
}
