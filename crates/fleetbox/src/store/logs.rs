//! Reads parts of a guest's console log or a VMM's log, without interpreting them.
//!
//! A guest decides how much it writes, so every read has a size limit. A log that does not exist yet counts as empty.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use rustix::fs::OFlags;

use crate::base::absent::absent_is_none;
use crate::base::untrusted::console::{harmless, uncoloured};
use crate::sys::nofollow;

/// How much of a log's end an error shows, at most.
const TAIL_BYTES: u64 = 4096;
pub(crate) const TAIL_LINES: usize = 20;

/// Reads up to `bytes_max` bytes from the end of a log.
pub(crate) fn end(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let Some(mut file) = absent_is_none(nofollow::open_file(path, OFlags::RDONLY))? else {
        return Ok(Vec::new());
    };
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes_max)))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads up to `bytes_max` bytes from `offset`, and advances the offset. Call this repeatedly to follow a growing log.
pub(crate) fn from(path: &Path, offset: &mut u64, bytes_max: u64) -> io::Result<Vec<u8>> {
    let Some(mut file) = absent_is_none(nofollow::open_file(path, OFlags::RDONLY))? else {
        return Ok(Vec::new());
    };
    // If the log has shrunk, it was started afresh, so read it from the beginning.
    if file.metadata()?.len() < *offset {
        *offset = 0;
    }
    file.seek(SeekFrom::Start(*offset))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    *offset += bytes.len() as u64;
    Ok(bytes)
}

/// The last lines of a log, without escape sequences and safe to print. If there are none, this returns a note in
/// parentheses instead.
pub(crate) fn tail(path: &Path) -> String {
    let bytes = match end(path, TAIL_BYTES) {
        Ok(bytes) => bytes,
        Err(e) => return format!("(no console: {e})"),
    };
    if bytes.is_empty() {
        return "(the console is empty)".to_owned();
    }

    let mut lines = Vec::new();
    for line in String::from_utf8_lossy(&bytes).lines() {
        // systemd ends its lines with a carriage return, and the guest's terminal adds another. `lines` only removes
        // one, and the other would be shown as `^M`.
        lines.push(harmless(uncoloured(line).trim_matches('\r').as_bytes()));
    }
    let first_shown = lines.len().saturating_sub(TAIL_LINES);
    lines[first_shown..].join("\n")
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn the_tail_is_the_last_lines() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for n in 0..1000 {
            writeln!(file, "\x1b[0;32mline\x1b[0m {n}\r\r").unwrap();
        }
        let tail = tail(file.path());
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.ends_with("line 999"));
    }
}
