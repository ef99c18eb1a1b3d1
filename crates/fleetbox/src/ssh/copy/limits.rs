//! The public types for a copy from a guest: its size and time limits, and the report of what was copied.

use std::time::Duration;

use crate::ssh::output;

/// How long a copy from a guest may take by default.
const DEFAULT_TIME: Duration = Duration::from_hours(1);
/// How long a guest may send nothing during such a copy by default.
const DEFAULT_SILENCE: Duration = Duration::from_mins(2);

/// Size limits and timeouts for copying files from a guest.
///
/// The guest controls what it sends, so every copy is limited. [`Vm::copy_from`](crate::Vm::copy_from) uses the
/// defaults. To change them, pass your own limits to [`Vm::copy_from_within`](crate::Vm::copy_from_within).
///
/// ```
/// use std::time::Duration;
/// use fleetbox::CopyLimits;
///
/// let limits = CopyLimits::default().bytes(1 << 20).entries(10).time(Duration::from_secs(60));
/// # drop(limits);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyLimits {
    pub(super) bytes: u64,
    pub(super) entries: u64,
    pub(super) time: Duration,
    pub(super) silence: Duration,
}

impl Default for CopyLimits {
    /// Allows 64 GiB of content and a million files, directories and links. The copy times out after one hour, or after
    /// two minutes without data.
    fn default() -> Self {
        Self { bytes: 64 << 30, entries: 1_000_000, time: DEFAULT_TIME, silence: DEFAULT_SILENCE }
    }
}

impl CopyLimits {
    /// Sets the maximum total content size, in bytes. Data that the guest sends for a link also counts, even if the
    /// link is skipped.
    #[must_use]
    pub fn bytes(self, bytes: u64) -> Self {
        Self { bytes, ..self }
    }

    /// Sets the maximum total number of files, directories and links. Skipped links also count.
    #[must_use]
    pub fn entries(self, entries: u64) -> Self {
        Self { entries, ..self }
    }

    /// Sets the timeout for the whole copy.
    #[must_use]
    pub fn time(self, time: Duration) -> Self {
        Self { time, ..self }
    }

    /// Sets the idle timeout: how long to wait for the guest to send more data. Time that the host spends writing does
    /// not count.
    #[must_use]
    pub fn silence(self, silence: Duration) -> Self {
        Self { silence, ..self }
    }
}

/// How many links a report lists. All of them are counted.
pub(super) const LISTED_LINKS_MAX: usize = 1000;

/// The result of a copy from a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyReport {
    /// The symbolic links that were skipped because they point outside the destination (at most the first 1,000).
    pub left_out: Vec<LeftOutLink>,
    /// The total number of skipped links.
    pub left_out_count: u64,
    /// The number of files, directories and links created.
    pub entries: u64,
    /// The total content size of the files created, in bytes.
    pub bytes: u64,
}

/// A symbolic link that was not copied because it points outside the destination.
///
/// Both strings come from the guest and are intended for display. Each is a single line without control characters, and
/// invalid UTF-8 is shown as replacement characters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeftOutLink {
    /// The path of the link, relative to the destination.
    pub path: String,
    /// The target of the link.
    pub target: String,
}

impl CopyReport {
    /// Records a symbolic link that was not created.
    pub(super) fn leave_out(&mut self, path: &[u8], target: &[u8]) {
        self.left_out_count += 1;
        if self.left_out.len() < LISTED_LINKS_MAX {
            let line = |text: &[u8]| output::label(text, super::unpack::PATH_BYTES_MAX);
            self.left_out.push(LeftOutLink { path: line(path), target: line(target) });
        }
    }
}
