//! Owns reading the consoles and logs of machines and monitors. It must not interpret them.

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

/// The most bytes of a line that are kept. No message that counts is longer.
const LINE_BYTES_MAX: usize = 8192;

/// Cuts a console that is read in pieces into lines without colours. It keeps the beginning of an endless line only, so
/// that a hostile guest cannot fill the host's memory.
#[derive(Debug, Default)]
pub(crate) struct LineCutter {
    rest: Vec<u8>,
}

impl LineCutter {
    /// Calls `look` with each line that the bytes complete.
    pub(crate) fn take(&mut self, bytes: &[u8], mut look: impl FnMut(&str)) {
        for piece in bytes.split_inclusive(|b| *b == b'\n') {
            let room = LINE_BYTES_MAX.saturating_sub(self.rest.len());
            self.rest.extend_from_slice(&piece[..piece.len().min(room)]);
            if piece.ends_with(b"\n") {
                look(&self.unfinished());
                self.rest.clear();
            }
        }
    }

    /// The last line, which has no end yet: it may be a prompt.
    pub(crate) fn unfinished(&self) -> String {
        uncoloured(String::from_utf8_lossy(&self.rest).trim_end_matches(['\r', '\n'])).into_owned()
    }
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
    fn lines_come_in_pieces_and_an_endless_one_is_not_kept() {
        let (mut cutter, mut lines) = (LineCutter::default(), Vec::new());
        cutter.take(b"Deb", |_| panic!("no line has ended"));
        cutter.take(b"ian\r\n\n\x1b[1mweb\x1b[0m log", |line| lines.push(line.to_owned()));
        assert_eq!((lines.join("|"), cutter.unfinished()), ("Debian|".into(), "web log".into()));
        cutter.take(&vec![b'x'; 1 << 20], |_| panic!("no line has ended"));
        assert_eq!(cutter.rest.len(), LINE_BYTES_MAX);
    }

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
