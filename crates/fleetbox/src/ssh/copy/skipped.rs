//! Owns the list of what a copy cannot carry: sockets, pipes and devices. It must not stop the copy.

use crate::base::error::{Error, ErrorKind, Result};
use crate::ssh::output;

/// How many names the error has. All of them are counted.
const LISTED_NAMES_MAX: usize = 20;

/// What a copy has left out, because it is neither a file, a directory nor a link.
#[derive(Debug, Default)]
pub(super) struct Skipped {
    names: Vec<String>,
    count: u64,
}

impl Skipped {
    pub(super) fn add(&mut self, name: &[u8]) {
        self.count += 1;
        if self.names.len() < LISTED_NAMES_MAX {
            self.names.push(output::label(name, super::LABEL_CHARS));
        }
    }

    /// Returns an error if anything was left out. Everything else has been copied.
    pub(super) fn check(&self, what: &str) -> Result<()> {
        if self.count == 0 {
            return Ok(());
        }
        let more = if self.names.len() as u64 == self.count { "" } else { ", …" };
        let names = self.names.join(", ");
        Err(Error::new(ErrorKind::Copy, format!("cannot {what} completely"))
            .because(&format!(
                "{} skipped, because only files, directories and links are copied: {names}{more}",
                self.count
            ))
            .hint(
                "everything else was copied; to avoid this error, remove the skipped entries from the source",
            ))
    }
}
