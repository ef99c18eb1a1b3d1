//! Owns the bound on the consoles and logs that a guest and its VMM write, which would otherwise fill the host's
//! disk: the disk space of their beginning is freed. It must not interpret these files.

use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::base::absent::absent_is_none;
use crate::base::error::{Error, Result};
use crate::base::timeouts;
use crate::holder::backend::contract::EndWatch;
use crate::sys::{self, nofollow};

/// The most disk space that a file may take, and how much of its end is kept once it takes more.
const BYTES_MAX: u64 = 64 * 1024 * 1024;
const TAIL_BYTES_KEPT: u64 = 16 * 1024 * 1024;
/// The unit of [`MetadataExt::blocks`] (stat(2)).
const BLOCK_BYTES: u64 = 512;
/// The size of a hole is a multiple of this.
const PAGE_BYTES: u64 = 4096;

/// Bounds the files until the VM has ended.
pub(super) async fn keep_bounded(files: Vec<PathBuf>, mut ended: EndWatch) {
    loop {
        tokio::select! {
            // An error means that the VM is gone.
            _ = ended.wait_for(Option::is_some) => return,
            () = tokio::time::sleep(timeouts::GROWTH_LOOK) => {}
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
                Err(e) => log::warn!("bound {}: {e}", file.display()),
            }
        }
    }
}

/// Appends the console of the last start to the earlier ones, so that a power cycle hides no oops from the health check.
pub(super) fn archive(console: &Path, earlier: &Path) -> Result<()> {
    let append = || -> io::Result<()> {
        let Some(mut from) = absent_is_none(nofollow::open_file(console, OFlags::RDONLY))? else {
            return Ok(());
        };
        let length = from.metadata()?.len();
        if length == 0 {
            return Ok(());
        }
        // What is left out becomes a hole, because marks are offsets.
        let skipped_bytes = length.saturating_sub(BYTES_MAX);
        let mut to = nofollow::open_file(earlier, OFlags::WRONLY | OFlags::CREATE)?;
        from.seek(SeekFrom::Start(skipped_bytes))?;
        to.seek(SeekFrom::End(skipped_bytes.cast_signed()))?;
        io::copy(&mut from.take(BYTES_MAX), &mut to)?;
        bound(earlier).map(drop)
    };
    append().map_err(|e| Error::io("write", earlier, e))
}

/// Punches a hole into the beginning of the file, so that the offsets of its writer and its readers stay right.
/// Returns the size of the hole.
fn bound(file: &Path) -> io::Result<u64> {
    let file = nofollow::open_file(file, OFlags::WRONLY)?;
    let metadata = file.metadata()?;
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
