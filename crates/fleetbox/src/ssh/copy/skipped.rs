//! Collects the names of the sockets, pipes and devices that a copy skips, and reports them in an error at the end.
//!
//! Failing at the first one would withhold all the files after it. Not failing at all would hide that the copy is
//! incomplete.

use crate::base::error::{Error, ErrorKind, Result};
use crate::ssh::output;

/// How many names the error lists. All of them are counted.
const LISTED_NAMES_MAX: usize = 20;

/// The entries that a copy has skipped because they are not files, directories or links.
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

    /// Returns an error if anything was skipped. Call this after everything else has been copied.
    pub(super) fn check(&self, action: &str) -> Result<()> {
        if self.count == 0 {
            return Ok(());
        }
        let more = if self.names.len() as u64 == self.count { "" } else { ", …" };
        let names = self.names.join(", ");
        Err(Error::new(ErrorKind::Copy, format!("cannot {action} completely"))
            .because(&format!(
                "{} skipped, because only files, directories and links are copied: {names}{more}",
                self.count
            ))
            .hint(
                "everything else was copied; to avoid this error, remove the skipped entries from the source",
            ))
    }
}
