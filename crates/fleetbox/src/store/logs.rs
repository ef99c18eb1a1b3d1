//! Owns reading the consoles and logs of VMs and VMMs. It must not interpret them.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use rustix::fs::OFlags;

use crate::base::absent::absent_is_none;
use crate::base::untrusted::console::{harmless, uncoloured};
use crate::sys::nofollow;

/// The most of a console that an error shows, in bytes and in lines.
const TAIL_BYTES: u64 = 4096;
pub(crate) const TAIL_LINES: usize = 20;

/// The last bytes of a console, at most `bytes_max`. A console that was never written is empty.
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

/// The bytes of a console from `offset` on, at most `bytes_max`; moves the offset behind them. If the console is
/// shorter than the offset, it was started again and is read from its beginning.
pub(crate) fn from(path: &Path, offset: &mut u64, bytes_max: u64) -> io::Result<Vec<u8>> {
    let Some(mut file) = absent_is_none(nofollow::open_file(path, OFlags::RDONLY))? else {
        return Ok(Vec::new());
    };
    if file.metadata()?.len() < *offset {
        *offset = 0;
    }
    file.seek(SeekFrom::Start(*offset))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    *offset += bytes.len() as u64;
    Ok(bytes)
}

/// The last lines of a console, harmless and without colours, or a note in parentheses that there are none.
pub(crate) fn tail(path: &Path) -> String {
    match end(path, TAIL_BYTES) {
        Ok(bytes) if bytes.is_empty() => "(the console is empty)".to_owned(),
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes);
            // systemd ends its lines with a carriage return, and the guest's terminal adds another one.
            let plain = |line| harmless(uncoloured(line).trim_matches('\r').as_bytes());
            let lines: Vec<String> = text.lines().map(plain).collect();
            let first = lines.len().saturating_sub(TAIL_LINES);
            lines[first..].join("\n")
        }
        Err(e) => format!("(no console: {e})"),
    }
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
