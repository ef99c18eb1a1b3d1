//! Unpacks a tar archive from a guest into files on the host.
//!
//! The guest is treated as hostile: nothing that it sends may reach outside the destination, or use much memory. So the
//! tar crate only parses the archive, and the files are created here.
//!
//! This file reads the entries, checks them against the copy's limits, and writes their content. A single file goes to
//! a temporary name first (`pending`). The entries of a directory go to `tree`, which creates them without ever
//! following a symbolic link.

mod pending;
mod tree;

use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{self, Mode, OFlags, Timespec, Timestamps};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType};

use self::pending::PendingFile;
use self::tree::DestinationTree;
use super::guest_side::CopyKind;
use super::host_side::{self, CopyTarget, DIR_FLAGS, TargetDir};
use super::limits::{CopyLimits, CopyReport, LISTED_LINKS_MAX};
use super::skipped::Skipped;
use crate::base::error::{Error, ErrorKind};
use crate::ssh::output;

/// The maximum size of the headers, long names and sparse maps between the data of two entries. It is large because a
/// disk image has many holes.
const HEADER_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The maximum length of an entry's name or a link's target, which is Linux's `PATH_MAX`.
pub(super) const PATH_BYTES_MAX: usize = 4096;
/// How much of a refused entry's name is shown.
const ENTRY_LABEL_CHARS: usize = 1000;
const BUFFER_BYTES: usize = 64 * 1024;
static ZEROS: [u8; BUFFER_BYTES] = [0; BUFFER_BYTES];
/// These flags only open new files. An existing link, pipe or device is never opened.
const CREATE_FLAGS: OFlags = OFlags::WRONLY
    .union(OFlags::CREATE)
    .union(OFlags::EXCL)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);

/// Why unpacking stopped.
#[derive(Debug)]
pub(super) enum UnpackFailure {
    /// The destination cannot be used.
    Destination(Error),
    /// The archive is incomplete, or is not an archive.
    Incomplete(io::Error),
    /// The guest sends more than the limits allow.
    TooMuch { unit: &'static str, limit: u64 },
    /// The entry breaks a rule.
    Refused { entry: Vec<u8>, rule: &'static str },
    /// The host could not write a file.
    Write { path: PathBuf, source: io::Error },
}

type UnpackResult<T, E = UnpackFailure> = Result<T, E>;

impl UnpackFailure {
    pub(super) fn into_error(self, action: &str) -> Error {
        let failed = || Error::new(ErrorKind::Copy, format!("cannot {action}"));
        match self {
            UnpackFailure::Destination(error) => error,
            UnpackFailure::Incomplete(source) => {
                Error::new(ErrorKind::Copy, "the guest's archive is incomplete")
                    .source(source)
                    .within(format!("cannot {action}"))
            }
            UnpackFailure::TooMuch { unit, limit } => failed()
                .because(&format!("the guest sent more than {limit} {unit}"))
                .hint("copy less, or raise the limits (`CopyLimits`; `fleetbox cp --max-bytes`, `--max-entries`)")
                .detail("files that were already copied are kept"),
            UnpackFailure::Refused { entry, rule } => failed()
                .because(&format!("the entry \"{}\" {rule}", output::label(&entry, ENTRY_LABEL_CHARS)))
                .hint("the copy stopped at this entry; files that were already copied are kept"),
            UnpackFailure::Write { path, source } => Error::io("write", &path, source)
                .within(format!("cannot {action}"))
                .detail("files that were already copied are kept"),
        }
    }
}

/// The result of unpacking a whole archive.
#[derive(Debug)]
pub(super) struct Unpacked {
    pub files: UnpackedFiles,
    pub report: CopyReport,
    pub skipped: Skipped,
}

/// The unpacked files. A single file is removed unless [`UnpackedFiles::keep`] is called.
#[derive(Debug)]
pub(super) enum UnpackedFiles {
    File(PendingFile),
    Dir,
}

impl UnpackedFiles {
    pub(super) fn kind(&self) -> CopyKind {
        match self {
            UnpackedFiles::File(_) => CopyKind::File,
            UnpackedFiles::Dir => CopyKind::Dir,
        }
    }

    pub(super) fn keep(self) -> UnpackResult<()> {
        match self {
            UnpackedFiles::Dir => Ok(()),
            UnpackedFiles::File(file) => file.keep(),
        }
    }
}

/// Counts how much of a copy has arrived, and checks it against the limits.
#[derive(Debug)]
struct UnpackProgress {
    limits: CopyLimits,
    /// All entries so far, and their total size. Unlike the report, these include entries that were left out.
    entries: u64,
    bytes: u64,
    /// What the caller is told: the totals, and the symbolic links that were left out because they point outside the
    /// destination.
    report: CopyReport,
    /// The special files (pipes and devices) that were left out. Unlike those links, they make the copy end with an
    /// error.
    skipped: Skipped,
    /// Both kinds of entries that were left out, by name, each with its target if it is a symbolic link. A later hard
    /// link to one of them is left out too. To bound memory, this holds at most as many entries as the report lists.
    omitted: HashMap<Vec<u8>, Option<Vec<u8>>>,
    /// The permission bits that new files of this process do not get (umask(2)).
    mask: Mode,
}

impl UnpackProgress {
    fn new(limits: CopyLimits) -> Self {
        let mask = Mode::from_raw_mode(crate::sys::system::process::umask() as fs::RawMode);
        Self {
            limits,
            entries: 0,
            bytes: 0,
            report: CopyReport::default(),
            skipped: Skipped::default(),
            omitted: HashMap::new(),
            mask,
        }
    }

    /// Records an entry that is not created: a symbolic link with the target `link`, or else a special file.
    fn leave_out(&mut self, name: Vec<u8>, link: Option<Vec<u8>>) {
        match &link {
            Some(target) => self.report.leave_out(&name, target),
            None => self.skipped.add(&name),
        }
        if self.omitted.len() < LISTED_LINKS_MAX {
            self.omitted.insert(name, link);
        }
    }

    /// Counts one more entry with the size that its header claims, before any of its data is read. Every entry counts,
    /// whatever its kind, and also if it is left out.
    fn count<R: Read>(&mut self, entry: &Entry<'_, R>) -> UnpackResult<()> {
        self.entries += 1;
        if self.entries > self.limits.entries {
            let limit = self.limits.entries;
            return Err(UnpackFailure::TooMuch { unit: "files, directories and links", limit });
        }
        self.bytes = self.bytes.saturating_add(entry.size());
        if self.bytes > self.limits.bytes {
            return Err(UnpackFailure::TooMuch { unit: "bytes", limit: self.limits.bytes });
        }
        if entry.path_bytes().len() > PATH_BYTES_MAX {
            return Err(refuse(entry, "has a name longer than 4096 bytes"));
        }
        Ok(())
    }
}

/// Unpacks the output of `guest/copy/send.sh` to the destination path `host`. That output is a line with the source's
/// kind, and then the archive. `base` is the source's base name, which is appended if `host` is a directory.
pub(super) fn unpack(
    mut stream: impl Read,
    host: &Path,
    base: Option<&OsStr>,
    limits: CopyLimits,
) -> UnpackResult<Unpacked> {
    let mut line = [0; 2];
    stream.read_exact(&mut line).map_err(UnpackFailure::Incomplete)?;
    let kind = match &line {
        b"d\n" => CopyKind::Dir,
        b"f\n" => CopyKind::File,
        _ => {
            return Err(UnpackFailure::Incomplete(io::Error::other(
                "the guest sent unexpected output before the archive",
            )));
        }
    };

    let meter = Rc::new(StreamMeter { budget: Cell::new(UNLIMITED), ended: Cell::new(false) });
    let mut archive = Archive::new(MeteredStream { stream, meter: meter.clone() });
    let mut progress = UnpackProgress::new(limits);
    let files = match kind {
        CopyKind::File => {
            let target = host_side::for_file(host, base).map_err(UnpackFailure::Destination)?;
            unpack_file(&mut archive, &meter, target, &mut progress)?
        }
        CopyKind::Dir => {
            let dir = host_side::for_dir(host, base).map_err(UnpackFailure::Destination)?;
            unpack_dir(&mut archive, &meter, dir, &mut progress)?
        }
    };
    Ok(Unpacked { files, report: progress.report, skipped: progress.skipped })
}

fn unpack_file(
    archive: &mut Archive<impl Read>,
    meter: &StreamMeter,
    target: CopyTarget,
    progress: &mut UnpackProgress,
) -> UnpackResult<UnpackedFiles> {
    let mut entries = archive.entries().map_err(UnpackFailure::Incomplete)?;
    let Some(mut entry) = next_entry(&mut entries, meter, progress)? else {
        return Err(UnpackFailure::Incomplete(io::ErrorKind::UnexpectedEof.into()));
    };
    if !is_file(entry.header().entry_type()) {
        return Err(refuse(&entry, "is not a file, but a file was requested"));
    }
    let path = target.path.clone();
    let (pending, mut file) = PendingFile::create(target)?;
    write_file(&mut entry, &mut file, &path, progress)?;
    drop(entry);
    if let Some(entry) = next_entry(&mut entries, meter, progress)? {
        return Err(refuse(&entry, "follows the only file that was requested"));
    }
    Ok(UnpackedFiles::File(pending))
}

fn unpack_dir(
    archive: &mut Archive<impl Read>,
    meter: &StreamMeter,
    dir: TargetDir,
    progress: &mut UnpackProgress,
) -> UnpackResult<UnpackedFiles> {
    let mut entries = archive.entries().map_err(UnpackFailure::Incomplete)?;
    let mut tree = DestinationTree::new(dir)?;
    while let Some(mut entry) = next_entry(&mut entries, meter, progress)? {
        tree.add(&mut entry, progress)?;
    }
    tree.finish()?;
    Ok(UnpackedFiles::Dir)
}

/// Returns the next entry. It is within the limits, and its data has not been read.
fn next_entry<'a, R: Read>(
    entries: &mut tar::Entries<'a, R>,
    meter: &StreamMeter,
    progress: &mut UnpackProgress,
) -> UnpackResult<Option<Entry<'a, R>>> {
    // The tar crate reads long names and sparse maps into memory, whatever size they claim. So limit how much it may
    // read while it parses the headers.
    meter.budget.set(HEADER_BYTES_MAX);
    let entry = entries.next().transpose().map_err(UnpackFailure::Incomplete)?;
    meter.budget.set(UNLIMITED);

    match &entry {
        Some(entry) => progress.count(entry)?,
        // The tar crate treats the end of the stream like the end of the archive. But a complete archive ends with
        // empty blocks, before the stream ends, and it contains at least the source itself.
        None if meter.ended.get() || progress.entries == 0 => {
            return Err(UnpackFailure::Incomplete(io::ErrorKind::UnexpectedEof.into()));
        }
        None => {}
    }
    Ok(entry)
}

fn is_file(kind: EntryType) -> bool {
    matches!(kind, EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse)
}

fn refuse<R: Read>(entry: &Entry<'_, R>, rule: &'static str) -> UnpackFailure {
    UnpackFailure::Refused { entry: entry.path_bytes().into_owned(), rule }
}

/// Writes all of the entry's data to the file, and sets its mode and time.
fn write_file<R: Read>(
    entry: &mut Entry<'_, R>,
    file: &mut File,
    path: &Path,
    progress: &mut UnpackProgress,
) -> UnpackResult<()> {
    let attributes = Attributes::from_entry(entry, progress.mask)?;
    let write_failure = |source| UnpackFailure::Write { path: path.to_owned(), source };

    let mut remaining_bytes = entry.size();
    let buffer_bytes = BUFFER_BYTES.min(usize::try_from(remaining_bytes).unwrap_or(BUFFER_BYTES));
    let mut buffer = vec![0; buffer_bytes];
    while remaining_bytes > 0 {
        let piece_bytes = buffer.len().min(usize::try_from(remaining_bytes).unwrap_or(usize::MAX));
        let piece = &mut buffer[..piece_bytes];
        entry.read_exact(piece).map_err(UnpackFailure::Incomplete)?;
        remaining_bytes -= piece_bytes as u64;

        // The tar crate returns the holes of a sparse entry as zeros. Seek over zeros, so that they become holes again.
        if *piece == ZEROS[..piece_bytes] {
            let piece_end = entry.size() - remaining_bytes;
            file.seek(io::SeekFrom::Start(piece_end)).map_err(write_failure)?;
        } else {
            file.write_all(piece).map_err(write_failure)?;
        }
    }
    // Seeking does not extend a file, so one that ends in a hole is still too short.
    file.set_len(entry.size()).map_err(write_failure)?;

    progress.report.bytes += entry.size();
    progress.report.entries += 1;
    attributes.apply(file).map_err(|e| write_failure(e.into()))
}

/// The attributes of an entry that are kept in addition to its content.
#[derive(Debug, Clone, Copy)]
struct Attributes {
    /// The mode, or `None` for a directory that already existed: the guest must not be able to loosen its permissions.
    mode: Option<Mode>,
    mtime: i64,
}

impl Attributes {
    fn from_entry<R: Read>(entry: &Entry<'_, R>, mask: Mode) -> UnpackResult<Self> {
        let header = entry.header();
        let mode = header.mode().map_err(UnpackFailure::Incomplete)?;
        let mtime = header.mtime().map_err(UnpackFailure::Incomplete)?;
        Ok(Self {
            // The setuid, setgid and sticky bits are dropped.
            mode: Some(Mode::from_raw_mode((mode & 0o777) as fs::RawMode).difference(mask)),
            mtime: i64::try_from(mtime).unwrap_or(0),
        })
    }

    fn apply(self, file: impl std::os::fd::AsFd) -> Result<(), Errno> {
        if let Some(mode) = self.mode {
            fs::fchmod(&file, mode)?;
        }
        fs::futimens(&file, &self.times())
    }

    fn times(self) -> Timestamps {
        let time = Timespec { tv_sec: self.mtime, tv_nsec: 0 };
        Timestamps { last_access: time, last_modification: time }
    }
}

/// The budget while an entry's data is read, which the copy's own limits bound.
const UNLIMITED: u64 = u64::MAX;

/// The state that [`next_entry`] shares with the [`MeteredStream`], which it cannot reach because the archive owns it.
struct StreamMeter {
    /// How many more bytes may be read, or [`UNLIMITED`].
    budget: Cell<u64>,
    /// Whether the last read hit the end of the stream.
    ended: Cell<bool>,
}

/// A stream that fails once its meter's budget is used up.
struct MeteredStream<R> {
    stream: R,
    meter: Rc<StreamMeter>,
}

impl<R: Read> Read for MeteredStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let budget = self.meter.budget.get();
        if budget == 0 {
            return Err(io::Error::other("a header is larger than 16 MiB"));
        }
        let wanted = buffer.len().min(usize::try_from(budget).unwrap_or(usize::MAX));
        let count = self.stream.read(&mut buffer[..wanted])?;
        self.meter.ended.set(count == 0 && wanted > 0);
        if budget != UNLIMITED {
            self.meter.budget.set(budget - count as u64);
        }
        Ok(count)
    }
}

#[cfg(test)]
mod tests;
