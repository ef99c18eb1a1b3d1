//! Owns the limits of a copy from a guest, and the report of what was copied. It must not copy.

use std::time::Duration;

use crate::ssh::output;

/// How long a copy from a guest may take.
const COPY: Duration = Duration::from_hours(1);
/// How long a guest may send nothing during such a copy.
const COPY_SILENCE: Duration = Duration::from_mins(2);

/// The limits of a copy from a guest. The guest decides what it sends, so each copy is limited. The default has the
/// limits of [`Vm::copy_from`](crate::Vm::copy_from); each can be changed.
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
    /// 64 GiB of content; a million files, directories and links; one hour; two minutes without data.
    fn default() -> Self {
        Self { bytes: 64 << 30, entries: 1_000_000, time: COPY, silence: COPY_SILENCE }
    }
}

impl CopyLimits {
    /// Sets the maximum size of the content, in bytes. Data that the guest sends for a link counts too, even if the
    /// link is left out.
    #[must_use]
    pub fn bytes(self, bytes: u64) -> Self {
        Self { bytes, ..self }
    }

    /// Sets the maximum number of files, directories and links together. Links that are left out count too.
    #[must_use]
    pub fn entries(self, entries: u64) -> Self {
        Self { entries, ..self }
    }

    /// Sets how long the copy may take.
    #[must_use]
    pub fn time(self, time: Duration) -> Self {
        Self { time, ..self }
    }

    /// Sets how long the guest may send nothing while this host waits for data. The time that the host takes to write
    /// does not count.
    #[must_use]
    pub fn silence(self, silence: Duration) -> Self {
        Self { silence, ..self }
    }
}

/// How many links a report lists. All of them are counted.
pub(super) const TOLD_MAX: usize = 1000;

/// The result of a copy from a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyReport {
    /// Symbolic links that lead out of the destination and were therefore not made; at most the first thousand.
    pub left_out: Vec<LeftOutLink>,
    /// The total number of links that were not made.
    pub left_out_count: u64,
    /// The number of files, directories and links that were made.
    pub entries: u64,
    /// The size of the content of all files that were made, in bytes.
    pub bytes: u64,
}

/// A symbolic link that leads out of the destination. The guest chose the texts, which are meant for a person to read:
/// each is one line without control characters. Bytes that are not UTF-8 are shown as replacement characters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeftOutLink {
    /// The path of the link, relative to the destination.
    pub path: String,
    /// The target of the link.
    pub target: String,
}

impl CopyReport {
    pub(super) fn leave_out(&mut self, path: &[u8], target: &[u8]) {
        self.left_out_count += 1;
        if self.left_out.len() < TOLD_MAX {
            let line = |text: &[u8]| output::label(text, super::unpack::PATH_BYTES_MAX);
            self.left_out.push(LeftOutLink { path: line(path), target: line(target) });
        }
    }
}
