//! Caps the disk usage of consoles and logs, so that a guest or its VMM cannot fill the host's disk.
//!
//! When a file grows too large, a hole is punched at its start. Unlike truncation, this keeps the offsets of its writer
//! and readers valid. The contents are never interpreted here.

use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::base::absent::absent_is_none;
use crate::base::error::{Error, Result};
use crate::base::timeouts;
use crate::holder::backend::contract::EndWatch;
use crate::sys::{self, nofollow};

/// The disk usage above which a file is trimmed.
const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// How much of a file's end survives trimming.
const TAIL_BYTES_KEPT: u64 = 16 * 1024 * 1024;
/// The unit of [`MetadataExt::blocks`] (stat(2)).
const BLOCK_BYTES: u64 = 512;
/// The size of a hole is a multiple of this.
const PAGE_BYTES: u64 = 4096;

/// Trims the files periodically until the VM ends.
pub(super) async fn keep_bounded(files: Vec<PathBuf>, mut ended: EndWatch) {
    loop {
        tokio::select! {
            // An error means that the VM is gone.
            _ = ended.wait_for(Option::is_some) => return,
            () = tokio::time::sleep(timeouts::LOG_SIZE_POLL) => {}
        }
        for file in &files {
            match absent_is_none(bound(file)) {
                Ok(None | Some(0)) => {}
                Ok(Some(bytes)) => {
                    log::warn!(
                        "{}: the disk space of the first {bytes} bytes is freed",
                        file.display()
                    );
                }
                Err(e) => log::warn!("cannot trim {}: {e}", file.display()),
            }
        }
    }
}

/// Appends the previous boot's console to `earlier`, so that a power cycle cannot hide an oops from the health check.
pub(super) fn archive(console: &Path, earlier: &Path) -> Result<()> {
    let append = || -> io::Result<()> {
        let Some(mut from) = absent_is_none(nofollow::open_file(console, OFlags::RDONLY))? else {
            return Ok(());
        };
        let length = from.metadata()?.len();
        if length == 0 {
            return Ok(());
        }
        // The skipped part becomes a hole of the same size, because callers remember positions in the console as byte
        // offsets.
        let skipped_bytes = length.saturating_sub(BYTES_MAX);
        let mut to = nofollow::open_file(earlier, OFlags::WRONLY | OFlags::CREATE)?;
        from.seek(SeekFrom::Start(skipped_bytes))?;
        to.seek(SeekFrom::End(skipped_bytes.cast_signed()))?;
        io::copy(&mut from.take(BYTES_MAX), &mut to)?;
        bound(earlier).map(drop)
    };
    append().map_err(|e| Error::io("write", earlier, e))
}

/// Punches a hole at the start of the file if it uses too much disk space. Returns the hole's size, or 0.
fn bound(file: &Path) -> io::Result<u64> {
    let file = nofollow::open_file(file, OFlags::WRONLY)?;
    let metadata = file.metadata()?;
    // Count allocated blocks, since the length includes earlier holes.
    if metadata.blocks() * BLOCK_BYTES <= BYTES_MAX {
        return Ok(0);
    }
    let hole = metadata.len().saturating_sub(TAIL_BYTES_KEPT) / PAGE_BYTES * PAGE_BYTES;
    sys::system::files::make_hole(&file, 0, hole)?;
    Ok(hole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_flood_takes_no_more_than_its_bound_and_its_end_stays() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(b"first\n").unwrap();
        assert_eq!(bound(file.path()).unwrap(), 0);
        let chunk = vec![b'x'; 1 << 20];
        for _ in 0..=BYTES_MAX >> 20 {
            file.write_all(&chunk).unwrap();
        }
        file.write_all(b"last\n").unwrap();
        file.as_file().sync_all().unwrap();
        let before = file.as_file().metadata().unwrap().len();
        assert!(bound(file.path()).unwrap() > 0);
        let after = file.as_file().metadata().unwrap();
        assert_eq!(after.len(), before);
        assert!(after.blocks() * BLOCK_BYTES <= TAIL_BYTES_KEPT + 2 * PAGE_BYTES);
        let end = crate::store::logs::end(file.path(), 5).unwrap();
        assert_eq!(end, b"last\n");
    }
}
