//! Writes a host file or directory as a tar archive, for a copy to a guest.
//!
//! The archive is streamed, so no file is held in memory. Symbolic links inside a directory are packed as links, and
//! never followed. Everything here blocks.

use std::fs::{File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use super::guest_side::{CopyKind, base_name};
use super::skipped::Skipped;
use super::sparse::SparseFileReader;
use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::holes;

/// The name of a single file in its archive. The guest renames it to its destination.
const FILE_NAME: &[u8] = b"f";
/// Files that were modified within this time keep the fractional seconds of their modification time.
const EXACT_MTIME_AGE_MAX: std::time::Duration = std::time::Duration::from_hours(1);
/// The space for a name in a tar header. A longer name needs an extra entry before the entry it belongs to.
const NAME_BYTES: usize = 100;
/// The name that GNU tar gives such an extra entry.
const LONG_NAME_ENTRY: &[u8] = b"././@LongLink";
/// A file is only packed as sparse if its holes add up to more than this. Less is not worth the extra command that asks
/// which tar the guest has.
const HOLES_BYTES_MIN: u64 = 1024 * 1024;

/// The file or directory to copy.
#[derive(Debug)]
pub(super) struct CopySource {
    path: PathBuf,
    pub kind: CopyKind,
    pub mode: u32,
    pub mtime: u64,
}

impl CopySource {
    pub(super) fn inspect(path: &Path) -> Result<Self> {
        let metadata = path.metadata().map_err(|e| {
            Error::new(ErrorKind::InvalidPath, format!("cannot find {}", path.display()))
                .hint("the source of a copy must exist on the host")
                .source(e)
        })?;
        let kind = if metadata.is_dir() {
            CopyKind::Dir
        } else if metadata.is_file() {
            CopyKind::File
        } else {
            let text = format!("{} is neither a file nor a directory", path.display());
            return Err(Error::new(ErrorKind::InvalidPath, text)
                .hint("only files and directories can be copied"));
        };
        Ok(Self { path: path.to_owned(), kind, mode: mode(&metadata), mtime: mtime(&metadata) })
    }

    /// The source's base name. A path such as `dir/.` has none.
    pub(super) fn base(&self) -> Option<&[u8]> {
        base_name(self.path.as_os_str().as_bytes())
    }
}

/// Why packing stopped.
#[derive(Debug)]
pub(super) enum PackFailure {
    /// Nobody reads the archive any more. The guest's side reports the reason.
    Closed,
    Read {
        path: PathBuf,
        source: io::Error,
    },
}

impl PackFailure {
    pub(super) fn into_error(self, action: &str) -> Error {
        match self {
            PackFailure::Closed => {
                Error::new(ErrorKind::ConnectionLost, format!("cannot {action}"))
            }
            PackFailure::Read { path, source } => {
                Error::new(ErrorKind::Copy, format!("cannot read {}", path.display()))
                    .source(source)
                    .within(format!("cannot {action}"))
            }
        }
    }
}

/// Writes the whole archive to `stream`, and returns the sockets, pipes and devices that it had to skip.
/// `supports_sparse` tells whether the guest's tar can read sparse files. It runs a command there, so it is only called
/// for a file with large holes.
pub(super) fn pack(
    source: &CopySource,
    stream: impl Write,
    supports_sparse: &dyn Fn() -> bool,
) -> std::result::Result<Skipped, PackFailure> {
    let mut skipped = Skipped::default();
    let mut archive = Builder::new(ArchiveStream { stream, is_cut: false });
    let packed = match source.kind {
        CopyKind::File => append_file(&mut archive, &source.path, FILE_NAME, supports_sparse),
        CopyKind::Dir => append_tree(&mut archive, &source.path, supports_sparse, &mut skipped),
    };
    if let Err(failure) = packed {
        // Dropping the builder writes the end-of-archive marker, so the guest would accept the partial archive as
        // complete. Cut the stream first.
        archive.get_mut().is_cut = true;
        return Err(failure);
    }

    // The stream fails only if nobody reads it any more.
    let mut stream = archive.into_inner().map_err(|_| PackFailure::Closed)?;
    stream.flush().map_err(|_| PackFailure::Closed)?;
    Ok(skipped)
}

/// The stream to the guest. Once it is cut, every write fails.
struct ArchiveStream<W> {
    stream: W,
    is_cut: bool,
}

impl<W: Write> Write for ArchiveStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_cut { Err(io::ErrorKind::BrokenPipe.into()) } else { self.stream.write(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Appends everything below `root`, depth first and sorted by name.
fn append_tree(
    archive: &mut Builder<impl Write>,
    root: &Path,
    supports_sparse: &dyn Fn() -> bool,
    skipped: &mut Skipped,
) -> std::result::Result<(), PackFailure> {
    // A stack of the paths still to visit, relative to the root.
    let mut pending = names_in(root, b"")?;
    while let Some(name) = pending.pop() {
        let path = root.join(std::ffi::OsStr::from_bytes(&name));
        let metadata = path.symlink_metadata().map_err(|e| read_failure(&path, e))?;
        let kind = metadata.file_type();
        if kind.is_dir() {
            let mut header = header(EntryType::Directory, &metadata, 0);
            append(archive, &mut header, &name, None, io::empty(), &path)?;
            pending.extend(names_in(&path, &name)?);
        } else if kind.is_symlink() {
            let target = std::fs::read_link(&path).map_err(|e| read_failure(&path, e))?;
            let mut header = header(EntryType::Symlink, &metadata, 0);
            let target = target.into_os_string().into_vec();
            append(archive, &mut header, &name, Some(&target), io::empty(), &path)?;
        } else if kind.is_file() {
            append_file(archive, &path, &name, supports_sparse)?;
        } else {
            skipped.add(&name);
        }
    }
    Ok(())
}

/// Lists a directory as `prefix/NAME`. The list is sorted in reverse, so that a stack yields the names in order.
fn names_in(dir: &Path, prefix: &[u8]) -> std::result::Result<Vec<Vec<u8>>, PackFailure> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(|e| read_failure(dir, e))? {
        let entry = entry.map_err(|e| read_failure(dir, e))?;
        let mut name = prefix.to_vec();
        if !name.is_empty() {
            name.push(b'/');
        }
        name.extend_from_slice(entry.file_name().as_bytes());
        names.push(name);
    }
    names.sort_unstable_by(|a, b| b.cmp(a));
    Ok(names)
}

fn append_file(
    archive: &mut Builder<impl Write>,
    path: &Path,
    name: &[u8],
    supports_sparse: &dyn Fn() -> bool,
) -> std::result::Result<(), PackFailure> {
    let file = File::open(path).map_err(|e| read_failure(path, e))?;
    let metadata = file.metadata().map_err(|e| read_failure(path, e))?;
    let size = metadata.len();
    let mut header = header(EntryType::Regular, &metadata, size);
    append_exact_mtime(archive, &metadata).map_err(|_| PackFailure::Closed)?;

    let allocated_bytes = holes::allocated_bytes(&metadata);
    let holes_bytes = size.saturating_sub(allocated_bytes);
    if holes_bytes > HOLES_BYTES_MIN && supports_sparse() {
        let file =
            SparseFileReader::new(file, size, &mut header).map_err(|e| read_failure(path, e))?;
        return append(archive, &mut header, name, None, file, path);
    }
    append(archive, &mut header, name, None, ExactReader { file, remaining_bytes: size }, path)
}

/// Appends a pax header with the exact modification time of the file that follows, if it was modified recently.
///
/// A tar header only stores whole seconds. A file that was just edited could then look older than what the guest built
/// from its previous version in the same second, and make would not rebuild it. Older files get no extra header.
fn append_exact_mtime(archive: &mut Builder<impl Write>, metadata: &Metadata) -> io::Result<()> {
    if metadata.modified()?.elapsed().is_ok_and(|age| age > EXACT_MTIME_AGE_MAX) {
        return Ok(());
    }
    let time = format!("{}.{:09}", mtime(metadata), metadata.mtime_nsec());
    archive.append_pax_extensions([("mtime", time.as_bytes())])
}

fn header(kind: EntryType, metadata: &Metadata, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode(metadata));
    header.set_mtime(mtime(metadata));
    // Owners are not copied. The guest's tar ignores these fields.
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(size);
    header
}

/// Appends one entry. `target` is a link's target, and `path` is the host path for errors.
fn append(
    archive: &mut Builder<impl Write>,
    header: &mut Header,
    name: &[u8],
    target: Option<&[u8]>,
    data: impl Read,
    path: &Path,
) -> std::result::Result<(), PackFailure> {
    // Appending both reads the file and writes to the guest. A broken pipe can only come from the writing.
    let failed = |e: io::Error| match e.kind() {
        io::ErrorKind::BrokenPipe => PackFailure::Closed,
        _ => read_failure(path, e),
    };
    // The tar crate's own functions would normalise paths, but a link's target such as `a//b` or `./a` must stay as it
    // is.
    set_name(archive, EntryType::GNULongName, &mut header.as_old_mut().name, name)
        .map_err(failed)?;
    if let Some(target) = target {
        let field = &mut header.as_old_mut().linkname;
        set_name(archive, EntryType::GNULongLink, field, target).map_err(failed)?;
    }
    header.set_cksum();
    archive.append(header, data).map_err(failed)
}

/// Sets a name in a header. If the name is too long for its field, an entry with the whole name is written first.
fn set_name(
    archive: &mut Builder<impl Write>,
    kind: EntryType,
    field: &mut [u8; NAME_BYTES],
    name: &[u8],
) -> io::Result<()> {
    let fitting_bytes = name.len().min(NAME_BYTES);
    field[..fitting_bytes].copy_from_slice(&name[..fitting_bytes]);
    if name.len() <= NAME_BYTES {
        return Ok(());
    }

    // The extra entry's content is the whole name, with a terminating NUL.
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.as_old_mut().name[..LONG_NAME_ENTRY.len()].copy_from_slice(LONG_NAME_ENTRY);
    header.set_mode(0o644);
    header.set_size(name.len() as u64 + 1);
    header.set_cksum();
    archive.append(&header, name.chain(&b"\0"[..]))
}

fn mode(metadata: &Metadata) -> u32 {
    metadata.mode() & 0o7777
}

/// The modification time in whole seconds. Times before 1970 become 1970, which every tar can represent.
fn mtime(metadata: &Metadata) -> u64 {
    u64::try_from(metadata.mtime()).unwrap_or(0)
}

fn read_failure(path: &Path, source: io::Error) -> PackFailure {
    PackFailure::Read { path: path.to_owned(), source }
}

/// Reads exactly as many bytes as the header promises, because a file may grow or shrink meanwhile.
struct ExactReader {
    file: File,
    remaining_bytes: u64,
}

impl Read for ExactReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.remaining_bytes).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let count = self.file.read(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(io::Error::other("the file shrank while it was being copied"));
        }
        self.remaining_bytes -= count as u64;
        Ok(count)
    }
}
