//! Owns files with holes: copying a file that nobody writes to at the moment, as a clone if the file system supports
//! it, and freeing the disk space of zeros. It must not know what is in the files.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, OFlags, fallocate, ioctl_ficlone};
use rustix::io::Errno;

use crate::sys::{holes, nofollow};

/// The size of the blocks that are made holes if they are zero.
const HOLE_BYTES: usize = 64 << 10;

/// Gives the file at `to` the content of the file at `from`.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let source = nofollow::open_file(from, OFlags::RDONLY)?;
    let target = nofollow::open_file(to, OFlags::WRONLY | OFlags::TRUNC)?;
    if ioctl_ficlone(&target, &source).is_ok() {
        return Ok(());
    }
    target.set_len(source.metadata()?.len())?;
    let (mut source, mut target, mut at) = (&source, &target, 0);
    while let Some(part) = holes::next_part(source, at)? {
        at = part.end;
        source.seek(SeekFrom::Start(part.start))?;
        target.seek(SeekFrom::Start(part.start))?;
        let length = part.end - part.start;
        if io::copy(&mut source.take(length), &mut target)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// Makes holes of the zeros in the file, if the file system supports it.
pub(super) fn punch_holes(file: &File) -> io::Result<()> {
    let (mut block, mut at) = (vec![0; HOLE_BYTES], 0);
    while let Some(part) = holes::next_part(file, at)? {
        let length = usize::try_from(part.end - part.start).unwrap_or(HOLE_BYTES).min(HOLE_BYTES);
        at = part.start + length as u64;
        file.read_exact_at(&mut block[..length], part.start)?;
        if block[..length].iter().all(|byte| *byte == 0) {
            let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match fallocate(file, hole, part.start, length as u64) {
                Err(Errno::OPNOTSUPP) => return Ok(()),
                dug => dug?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_copy_has_the_same_content_and_holes() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        let file = File::create(&from).unwrap();
        for at in [0, 5 << 20, (9 << 20) + 123] {
            file.write_all_at(&[7; 10_000], at).unwrap();
        }
        file.set_len(64 << 20).unwrap();
        std::fs::write(&to, vec![1; 1 << 20]).unwrap();
        copy(&from, &to).unwrap();
        assert!(std::fs::read(&from).unwrap() == std::fs::read(&to).unwrap());
        assert!(to.metadata().unwrap().blocks() < 1 << 11, "holes were filled");

        std::fs::write(&from, "").unwrap();
        copy(&from, &to).unwrap();
        assert_eq!(to.metadata().unwrap().len(), 0);
    }

    #[test]
    fn zeros_become_holes_and_all_else_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut content = vec![0; (9 << 20) + 123];
        for at in [0, 70_000, (5 << 20) - 1, (9 << 20) + 122] {
            content[at] = 7;
        }
        std::fs::write(&path, &content).unwrap();
        let file = std::fs::OpenOptions::new().read(true).write(true).open(&path).unwrap();
        punch_holes(&file).unwrap();
        assert!(std::fs::read(&path).unwrap() == content);
        assert!(file.metadata().unwrap().blocks() < 1 << 11, "nothing was given back");
    }
}
