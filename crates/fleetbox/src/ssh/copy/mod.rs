//! Copies files and directories between the host and a guest, as a tar archive on a command's standard input or output.
//!
//! `guest_side` builds that command, which runs the guest's tar. For a copy to the guest, `copy_to` below feeds it the
//! archive that `pack` writes, with `sparse` for files with holes. For a copy from the guest, `receive` runs it within
//! the `limits`, `host_side` opens the destination, and `unpack` writes the files. In both directions, `skipped` lists
//! what could not be copied.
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
//! followed; links below it are copied as links. A file with several hard links may arrive as several files. Sparse
//! files stay sparse if the guest has GNU tar. Sockets, pipes and devices are skipped, and the copy then ends with an
//! error that names them.
//!
//! Guests are treated as hostile, and so are the files that an earlier copy left on the host. On the host:
//!
//! * the path that the caller names may lead through links, but a link at `destination/base` or below is never
//!   followed: a file replaces it, and for a directory it is an error;
//! * the only existing things that are opened are directories; a copied file replaces whatever has its name;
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
/// The endings of GNU tar's last line after a failure, which only says that there were errors.
const TAR_SUMMARY_LINES: [&str; 2] = ["due to previous errors", "exiting now"];
/// The ending of GNU tar's warning about a socket that it has left out.
const TAR_SOCKET_WARNING: &str = ": socket ignored";
/// The endings of GNU tar's warnings that do not make a copy fail.
const TAR_WARNINGS: [&str; 2] = ["file changed as we read it", TAR_SOCKET_WARNING];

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
/// A file appears whole or not at all. Dropping the future ends both sides, and keeps the part of a directory that was
/// already copied.
pub(crate) async fn copy_to(
    session: &Session,
    host: &Path,
    guest: &str,
    user: GuestUser,
    placement: CopyPlacement,
) -> Result<()> {
    let action =
        format!("copy {} to {}", host.display(), output::label(guest.as_bytes(), LABEL_CHARS));
    guest_side::check(guest).map_err(|e| e.vm(session.vm()))?;
    let path = host.to_owned();
    let source = blocking(move || pack::CopySource::inspect(&path)).await??;
    let kind = source.kind;

    // Start the guest's side, with a pipe as its standard input.
    let mut command = guest_side::receive(session, guest, &source, placement);
    if user == GuestUser::Root {
        command.sudo();
    }
    let (archive, input) = tokio::io::duplex(AHEAD_BYTES);
    let request = copy_request(&command, &action, Some(Box::new(input)), Sink::Discard)?;
    let mut running = RunningCommand::start(session, request);

    // Finding out which tar the guest has costs a command, so that is only done once, for the first sparse file.
    let is_gnu = OnceCell::new();
    let guest_tar = Command::new(session.clone(), "tar");
    let supports_sparse = move || *is_gnu.get_or_init(|| is_gnu_tar(&guest_tar));

    // Pack on a blocking thread. If the guest's side ends first, the pipe closes, and packing fails with `Closed`.
    // After any other failure the guest's side is still running, and has to be ended.
    let archive = BufWriter::with_capacity(CHUNK_BYTES, BlockingWriter(archive));
    let packed = blocking(move || pack::pack(&source, archive, &supports_sparse)).await?;
    if matches!(packed, Err(PackFailure::Read { .. })) {
        running.send(Control::End);
    }

    // Wait even after a failure, so that the guest's side has cleaned up when this returns.
    let ended = running.ended().await;
    let copied = match packed {
        Ok(skipped) => check_guest_status(&action, session, &ended?).map(|()| skipped),
        // Only the guest's side knows why it stopped reading.
        Err(PackFailure::Closed) => {
            check_guest_status(&action, session, &ended?).map(|()| Skipped::default())
        }
        // A host file could not be read. The guest's result would only show that we have ended it.
        Err(failure) => Err(failure.into_error(&action).vm(session.vm())),
    };
    let skipped = copied.map_err(|e| note_partial_copy(e, kind, "the guest"))?;
    skipped.check(&action).map_err(|e| e.vm(session.vm()))
}

/// Whether the guest has GNU tar, which can restore sparse files. This blocks.
fn is_gnu_tar(tar: &Command) -> bool {
    let mut tar = tar.clone();
    tar.arg("--version").timeout(timeouts::COPY_END).for_fleetbox();
    // A guest that does not answer gets the holes as zeros.
    let answer = background::runtime().block_on(tar.output());
    answer.is_ok_and(|output| output.stdout.starts_with(b"tar (GNU tar)"))
}

/// Builds the request for the guest's side of a copy. `action` describes the copy in messages, as in "copy A to B".
fn copy_request(
    command: &Command,
    action: &str,
    input: Option<Input>,
    stdout: Sink,
) -> Result<CommandRequest> {
    let request = command.request(stdout, Sink::Tail(Vec::new()), input.is_some())?;
    // A copy can pause for any time, so it gets a connection of its own (`alone`), and occupies none of the channels
    // that other commands share.
    Ok(CommandRequest { label: action.to_owned(), input, alone: true, ..request })
}

/// Returns an error if the guest's side of the copy failed.
fn check_guest_status(action: &str, session: &Session, ended: &CommandEnd) -> Result<()> {
    let stderr = output::tail(&ended.stderr);

    // GNU tar exits with code 1 if a file, such as a log, changed while it was read. The archive is still complete.
    // Ignored sockets are reported by the caller.
    let has_only_warnings =
        !stderr.is_empty() && stderr.lines().all(|line| ends_with_any(line, &TAR_WARNINGS));
    if ended.status.success() || (ended.status.code() == Some(1) && has_only_warnings) {
        return Ok(());
    }

    let reason = match stderr.lines().rfind(|line| !ends_with_any(line, &TAR_SUMMARY_LINES)) {
        Some(line) => line.to_owned(),
        None => format!("the copy command in the guest failed with {}", ended.status),
    };
    // This matches both "Permission" and "permission".
    let hint = if stderr.contains("ermission denied") {
        "the guest user lacks permission; use `cp --sudo` (sudo=True in Python), or copy to or from /tmp and move the files with sudo"
    } else {
        "see the guest's message; the guest needs tar, and enough free space for the copy"
    };
    let mut error = Error::new(ErrorKind::Copy, format!("cannot {action}"))
        .vm(session.vm())
        .because(&reason)
        .hint(hint);
    if stderr.lines().count() > 1 {
        error = error.detail(stderr);
    }
    Err(error)
}

fn ends_with_any(line: &str, endings: &[&str]) -> bool {
    endings.iter().any(|ending| line.ends_with(*ending))
}

/// Adds a note that the failed copy of a directory leaves files behind on `side`, "the host" or "the guest".
fn note_partial_copy(error: Error, kind: CopyKind, side: &str) -> Error {
    if kind == CopyKind::File {
        return error;
    }
    let note = format!("files copied before the failure remain on {side}");
    let detail = match error.detail_text() {
        Some(detail) => format!("{detail}\n{note}"),
        None => note,
    };
    error.detail(detail)
}

/// Runs file I/O on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let died = |e| Error::new(ErrorKind::Internal, "the copy thread died").source(e);
    task::spawn_blocking(work).await.map_err(died)
}

/// Lets synchronous code on a blocking thread write to an async pipe.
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
///
/// The first byte of the input has one bit for each archive's kind, and its upper six bits say where the rest is split.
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
    //! Checks for the fuzz test: what a copy may have created, and what it must not have changed.
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::path::Path;

    /// The metadata of a file or directory, without the time it was last read.
    pub(super) fn state(path: &Path) -> [i64; 5] {
        let metadata = path.symlink_metadata().expect("it is there");
        let links = i64::try_from(metadata.nlink()).expect("few links");
        let mode = i64::from(metadata.mode());
        let owner = i64::from(metadata.uid());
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
