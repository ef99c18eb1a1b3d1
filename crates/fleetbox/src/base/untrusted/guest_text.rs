//! Defines [`GuestText`], a wrapper for bytes that came from a guest, such as a log that goes into a failure bundle
//! (the directory that a failed test leaves).
//!
//! A guest chooses these bytes, so they must never become a host path, a file name or a command argument. The type
//! therefore offers no access to its contents, and `cargo xtask tidy` rejects conversions such as `AsRef` in this file.

use std::fmt;
use std::io::{self, Write};

use crate::base::untrusted::console::harmless;

/// Arbitrary bytes from a guest. They can be written to a file, or displayed with control characters escaped. Code that
/// needs a name for them must use one that the host chose.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct GuestText(Vec<u8>);

impl GuestText {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of lines that are not empty, including an unfinished last one.
    pub(crate) fn line_count(&self) -> usize {
        self.0.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count()
    }

    /// Masks the secrets that this process has given to guests.
    pub(crate) fn redact(&mut self) {
        super::secrets::redact(&mut self.0);
    }

    /// Writes the first `bytes_max` bytes, or all if there are fewer, unchanged.
    pub(crate) fn write_to(&self, mut target: impl Write, bytes_max: usize) -> io::Result<()> {
        let length = self.0.len().min(bytes_max);
        target.write_all(&self.0[..length])
    }
}

impl<T: Into<Vec<u8>>> From<T> for GuestText {
    fn from(bytes: T) -> Self {
        Self(bytes.into())
    }
}

/// Prints the text with every control byte made visible.
impl fmt::Display for GuestText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&harmless(&self.0))
    }
}

impl fmt::Debug for GuestText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GuestText({:?})", String::from_utf8_lossy(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shown_is_harmless_and_what_is_stored_is_unchanged() {
        let text = GuestText::from(b"a\x1b[2J\n\xff".to_vec());
        assert_eq!(text.to_string(), "a^[[2J\n\u{fffd}");
        assert_eq!((text.len(), text.line_count()), (7, 2));
        assert_eq!(GuestText::default().line_count(), 0);
        assert_eq!(GuestText(b"\n".to_vec()).line_count(), 0);
        let mut stored = Vec::new();
        text.write_to(&mut stored, 6).unwrap();
        assert_eq!(stored, b"a\x1b[2J\n");
    }
}
