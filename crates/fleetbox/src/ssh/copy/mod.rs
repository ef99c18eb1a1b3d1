//! Owns copies between host and guest: where a copy goes, the two ends of the stream, and the report of a failure. It
//! must not follow a link that a guest has made.
//!
//! A copy goes to the same place as with `cp -r` and `scp -r`:
//!
//! | destination | a file becomes | a directory becomes |
//! |---|---|---|
//! | an existing directory | `destination/base` | `destination/base`, merged with an existing directory |
//! | an existing file | that file, replaced whole | an error |
//! | missing | `destination`; its parent must exist | the same |
//! | missing, with a final `/` | an error | the same as without |
//!
//! A source directory that ends in `/.` (or `..`, or is `/`) has no base name: its contents go into the destination
//! itself. Modes and modification times (in whole seconds) are kept, owners are not. A link named as the source is
//! followed; links below it are copied as links. A file with several names may arrive as several files. Holes stay holes
//! where the guest has GNU tar. Sockets, pipes and devices are left out, and the copy then ends with an error that names
//! them.
//!
//! Guests are treated as hostile, and so are the files that an earlier copy left on the host. On the host:
//!
//! * the path that the caller names may lead through links, but a link at `destination/base` or below is never
//!   followed: a file replaces it, and for a directory it is an error;
//! * of what already exists, only directories are opened; a file replaces what stands in its place;
//! * links that lead out of the destination are not made, and are listed in the report;
//! * modes are limited by the umask and lose their setuid, setgid and sticky bits; an existing directory keeps its
//!   mode;
//! * the size, number, names, depth and time of a copy are limited.

mod guest_side;
mod sparse;
mod limits;
mod pack;
mod host_side;
mod receive;
mod skipped;
mod unpack;

use std::cell::OnceCell;
use std::io::{BufWriter, Write};
use std::path::Path;

use tokio::io::{AsyncWriteExt, DuplexStream};

use self::guest_side::CopyKind;
pub use self::limits::{CopyLimits, CopyReport, LeftOutLink};
use self::pack::PackFailure;
pub(crate) use self::receive::copy_from;
use self::skipped::Skipped;
use super::command::Command;
use super::input::Input;
use super::output;
use super::request::CommandRequest;
use super::running::{CommandEnd, Control, RunningCommand};
use super::session::Session;
use super::sink::Sink;
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{background, timeouts};

/// The size of a chunk on the way to the guest, in bytes.
const CHUNK_BYTES: usize = 256 * 1024;
/// How many bytes are read ahead of the connection.
const AHEAD_BYTES: usize = 8 * CHUNK_BYTES;
/// How many characters of a path are shown in messages.
const LABEL_CHARS: usize = 200;
/// How GNU tar's last line ends if something went wrong.
const TAR_SUMMARY_LINES: [&str; 2] = ["due to previous errors", "exiting now"];

/// The user who reads or writes in the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestUser {
    /// The login user.
    Own,
    /// Root, through `sudo -n`. Root owns the copy.
    Root,
}

/// Where a copy ends up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyPlacement {
    /// As in the table above.
    LikeCp,
    /// The source's base name is never appended, and missing parents are created.
    Exact,
}

/// Copies a file or directory of the host to an absolute path in the guest.
///
/// A file appears whole or not at all. Dropping the future ends both sides. What was already copied of a directory
/// stays.
pub(crate) async fn copy_to(
    session: &Session,
    host: &Path,
    guest: &str,
    user: GuestUser,
    placement: CopyPlacement,
) -> Result<()> {
    let what =
        format!("copy {} to {}", host.display(), output::label(guest.as_bytes(), LABEL_CHARS));
    guest_side::check(guest).map_err(|e| e.vm(session.vm()))?;
    let path = host.to_owned();
    let source = blocking(move || pack::CopySource::inspect(&path)).await??;
    let kind = source.kind;
    let mut command = guest_side::receive(session, guest, &source, placement);
    if user == GuestUser::Root {
        command.sudo();
    }
    let (archive, input) = tokio::io::duplex(AHEAD_BYTES);
    let request = copy_request(&command, &what, Some(Box::new(input)), Sink::Discard)?;
    let mut running = RunningCommand::start(session, request);
    let archive = BufWriter::with_capacity(CHUNK_BYTES, BlockingWriter(archive));
    // If the guest's side ends first, packing ends too, because nobody reads the archive any more.
    let asked = OnceCell::new();
    let guest_tar = Command::new(session.clone(), "tar");
    let keeps_holes = move || *asked.get_or_init(|| is_gnu_tar(&guest_tar));
    let packed = blocking(move || pack::pack(&source, archive, &keeps_holes)).await?;
    if packed.as_ref().is_err_and(|failure| !matches!(failure, PackFailure::Closed)) {
        running.send(Control::End);
    }
    let ended = running.ended().await;
    let copied = match packed {
        Ok(skipped) => check_guest_status(&what, session, &ended?).map(|()| skipped),
        Err(PackFailure::Closed) => {
            check_guest_status(&what, session, &ended?).map(|()| Skipped::default())
        }
        Err(failure) => Err(failure.into_error(&what).vm(session.vm())),
    };
    let skipped = copied.map_err(|e| note_partial_copy(e, kind, "the guest"))?;
    skipped.check(&what).map_err(|e| e.vm(session.vm()))
}

/// Whether the guest's tar is GNU's, which restores holes.
fn is_gnu_tar(tar: &Command) -> bool {
    let mut tar = tar.clone();
    tar.arg("--version").timeout(timeouts::COPY_END).for_fleetbox();
    // A guest that does not answer gets the holes as zeros.
    let answer = background::runtime().block_on(tar.output());
    answer.is_ok_and(|output| output.stdout.starts_with(b"tar (GNU tar)"))
}

/// Prepares the guest's side of a copy.
fn copy_request(
    command: &Command,
    what: &str,
    input: Option<Input>,
    stdout: Sink,
) -> Result<CommandRequest> {
    let request = command.request(stdout, Sink::Tail(Vec::new()), input.is_some())?;
    Ok(CommandRequest { label: what.to_owned(), input, alone: true, ..request })
}

/// Returns an error if the guest's side of the copy failed.
fn check_guest_status(what: &str, session: &Session, ended: &CommandEnd) -> Result<()> {
    let said = output::tail(&ended.stderr);
    // GNU tar reports a failure if a file, such as a log, changed while tar read it. The archive is complete all the
    // same. Sockets are reported by the caller.
    let harmless = ["file changed as we read it", ": socket ignored"];
    let changed = |line: &str| harmless.iter().any(|words| line.ends_with(words));
    if ended.status.success()
        || (ended.status.code() == Some(1) && !said.is_empty() && said.lines().all(changed))
    {
        return Ok(());
    }
    let status = || format!("the copy command in the guest failed with {}", ended.status);
    // GNU tar ends with a line that says only that there were errors.
    let telling = |line: &&str| !TAR_SUMMARY_LINES.iter().any(|words| line.ends_with(words));
    let why = said.lines().rfind(telling).map_or_else(status, str::to_owned);
    let hint = if said.contains("ermission denied") {
        "the guest user lacks permission; use `cp --sudo` (sudo=True in Python), or copy to or from /tmp and move the files with sudo"
    } else {
        "see the guest's message; the guest needs tar, and enough free space for the copy"
    };
    let mut error = Error::new(ErrorKind::Copy, format!("cannot {what}"))
        .vm(session.vm())
        .because(&why)
        .hint(hint);
    if said.lines().count() > 1 {
        error = error.detail(said);
    }
    Err(error)
}

/// Adds to the error what the failed copy of a directory leaves behind.
fn note_partial_copy(error: Error, kind: CopyKind, place: &str) -> Error {
    if kind == CopyKind::File {
        return error;
    }
    let left = format!("files copied before the failure remain on {place}");
    let text = error.detail_text().map_or(left.clone(), |detail| format!("{detail}\n{left}"));
    error.detail(text)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let died = |e| Error::new(ErrorKind::Internal, "the copy thread died").source(e);
    task::spawn_blocking(work).await.map_err(died)
}

/// Writes to a stream of the background runtime. It blocks, so it is used on a thread of its own.
struct BlockingWriter(DuplexStream);

impl Write for BlockingWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        background::runtime().block_on(self.0.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Unpacks two archives of a guest into one directory. Nothing outside that directory may change.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let Some((choice, data)) = data.split_first() else { return };
    let (first, second) = data.split_at(data.len() * usize::from(choice >> 2) / 64);
    let place = tempfile::tempdir().expect("a directory");
    let at = |name: &str| place.path().join(name);
    std::fs::create_dir(at("outside")).expect("a directory");
    std::fs::create_dir(at("dst")).expect("a directory");
    std::fs::write(at("outside/file"), "outside").expect("a file");
    let outside = ["outside", "outside/file"];
    let before = outside.map(|name| fuzz::state(&at(name)));
    let limits = CopyLimits::default().bytes(1 << 20).entries(200);
    let base = Some(std::ffi::OsStr::new("base"));
    for (archive, bit) in [(first, 1), (second, 2)] {
        let kind: &[u8] = if choice & bit == 0 { b"d\n" } else { b"f\n" };
        let stream = [kind, archive].concat();
        if let Ok(unpack::Unpacked { files, .. }) =
            unpack::unpack(stream.as_slice(), &at("dst"), base, limits)
        {
            drop(files.keep());
        }
    }
    let names = |dir: &Path| {
        let entries = std::fs::read_dir(dir).expect("a directory").flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        names.sort();
        names
    };
    assert_eq!(names(place.path()), ["dst", "outside"]);
    assert_eq!(names(&at("outside")), ["file"]);
    assert_eq!(std::fs::read(at("outside/file")).expect("the file"), b"outside");
    assert_eq!(outside.map(|name| fuzz::state(&at(name))), before);
    fuzz::check_inside(&at("dst"), &place.path().canonicalize().expect("a directory").join("dst"));
}

#[cfg(feature = "unstable-fuzz")]
mod fuzz {
    //! Owns the checks of the fuzz test: what a copy may have made, and what it must not have changed.
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::path::Path;

    /// The metadata of a file or directory, without the time it was last read.
    pub(super) fn state(path: &Path) -> [i64; 5] {
        let metadata = path.symlink_metadata().expect("it is there");
        let links = i64::try_from(metadata.nlink()).expect("few links");
        let (mode, owner) = (metadata.mode().into(), metadata.uid().into());
        [mode, owner, links, metadata.mtime(), metadata.mtime_nsec()]
    }

    /// Checks that no link leads out of the copy, and that no file has a setuid, setgid or sticky bit.
    pub(super) fn check_inside(dir: &Path, top: &Path) {
        if !dir.is_dir() {
            return;
        }
        // A copy may have made the directory unreadable.
        let readable = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(dir, readable).expect("a directory of ours");
        for entry in std::fs::read_dir(dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            let metadata = path.symlink_metadata().expect("it is there");
            if metadata.is_symlink() {
                let target = path.read_link().expect("a link");
                assert!(target.is_relative(), "{} leads to {}", path.display(), target.display());
                if let Ok(end) = path.canonicalize() {
                    assert!(end.starts_with(top), "{} leads to {}", path.display(), end.display());
                }
                continue;
            }
            assert_eq!(metadata.mode() & 0o7000, 0, "{}", path.display());
            if metadata.is_dir() {
                check_inside(&path, top);
            }
        }
    }
}
