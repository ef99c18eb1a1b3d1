//! Copies sparse files without filling their holes, and turns a file's zeros into holes.
//!
//! A save uses this to keep the disk's copy and the memory file small. The content of the files does not matter here.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, OFlags, fallocate, ioctl_ficlone};
use rustix::io::Errno;

use crate::sys::{holes, nofollow};

/// The size of the blocks that are checked for zeros.
const HOLE_BYTES: usize = 64 << 10;

/// Replaces the content of the existing file `to` with a copy of `from`, which nobody may write to meanwhile.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = nofollow::open_file(from, OFlags::RDONLY)?;
    let mut target = nofollow::open_file(to, OFlags::WRONLY | OFlags::TRUNC)?;
    // Some file systems can share the data between both files, without copying it.
    if ioctl_ficlone(&target, &source).is_ok() {
        return Ok(());
    }

    // Otherwise, start with one large hole, and copy only the ranges that contain data.
    target.set_len(source.metadata()?.len())?;
    let mut offset = 0;
    while let Some(data) = holes::next_data_range(&source, offset)? {
        source.seek(SeekFrom::Start(data.start))?;
        target.seek(SeekFrom::Start(data.start))?;
        let length = data.end - data.start;
        let copied_bytes = io::copy(&mut (&source).take(length), &mut target)?;
        if copied_bytes < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        offset = data.end;
    }
    Ok(())
}

/// Frees the disk space of each block that contains only zeros. Does nothing if the file system cannot punch holes.
pub(super) fn punch_holes(file: &File) -> io::Result<()> {
    let mut buffer = vec![0; HOLE_BYTES];
    let mut offset = 0;
    // Each round skips any existing hole, and checks the first block after it.
    while let Some(data) = holes::next_data_range(file, offset)? {
        let length = (data.end - data.start).min(HOLE_BYTES as u64);
        let block = &mut buffer[..length as usize];
        file.read_exact_at(block, data.start)?;
        if block.iter().all(|byte| *byte == 0) {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match fallocate(file, flags, data.start, length) {
                Err(Errno::OPNOTSUPP) => return Ok(()),
                result => result?,
            }
        }
        offset = data.start + length;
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
        let from = dir.path().join("from");
        let to = dir.path().join("to");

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
