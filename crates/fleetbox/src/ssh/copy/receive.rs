//! Runs a copy from a guest: starts the guest's tar, and unpacks its output on a blocking thread.
//!
//! The guest is untrusted, so every wait for it has a time limit:
//!
//! | what the guest does | time limit |
//! |---|---|
//! | sends data | [`CopyLimits::time`] from the beginning of the copy |
//! | sends nothing before the end of the archive | [`CopyLimits::silence`] |
//! | keeps running after the end of the archive | [`timeouts::COPY_END`] |

use std::ffi::OsStr;
use std::future::Future;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use humantime::format_duration;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;

use super::guest_side::{self, CopyKind, base_name};
use super::limits::{CopyLimits, CopyReport};
use super::unpack::{self, UnpackFailure, Unpacked};
use super::{
    CopyPlacement, GuestUser, LABEL_CHARS, TAR_SOCKET_WARNING, blocking, check_guest_status,
    copy_request, host_side, note_partial_copy,
};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{background, timeouts};
use crate::ssh::child::ChildOutput;
use crate::ssh::output;
use crate::ssh::running::RunningCommand;
use crate::ssh::session::Session;
use crate::ssh::sink::Sink;

/// How many packets the connection may be ahead of the disk.
const PACKETS_AHEAD: usize = 64;

/// Copies an absolute path in the guest to the host.
///
/// A file appears whole or not at all. Dropping the future ends both sides, and keeps the part of a directory that was
/// already copied.
pub(crate) async fn copy_from(
    session: &Session,
    guest: &str,
    host: &Path,
    limits: CopyLimits,
    user: GuestUser,
    placement: CopyPlacement,
) -> Result<CopyReport> {
    let action =
        format!("copy {} to {}", output::label(guest.as_bytes(), LABEL_CHARS), host.display());
    guest_side::check(guest).map_err(|e| e.vm(session.vm()))?;
    let path = host.to_owned();
    let is_exact = placement == CopyPlacement::Exact;
    let prepare_host_side =
        move || if is_exact { host_side::prepare_exact(&path) } else { host_side::check(&path) };
    blocking(prepare_host_side).await??;

    // Start the guest's side.
    let (packets, receiver) = mpsc::channel(PACKETS_AHEAD);
    let mut command = guest_side::send(session, guest);
    if user == GuestUser::Root {
        command.sudo();
    }
    let request = copy_request(&command, &action, None, Sink::Stream(packets))?;
    let running = RunningCommand::start(session, request);

    // Unpack its output.
    let output = ChildOutput::new(receiver, running.lost());
    let stream = GuestStream { output, silence: limits.silence };
    let path = host.to_owned();
    let base = if is_exact { None } else { base_name(guest.as_bytes()).map(<[u8]>::to_owned) };
    let unpacking = blocking(move || {
        let base = base.as_deref().map(OsStr::from_bytes);
        unpack::unpack(stream, &path, base, limits)
    });
    let Unpacked { files, report, skipped } =
        wait_for_both_sides(running, unpacking, &action, limits, session).await?;

    // A single file only gets its final name now that the guest's side has succeeded too.
    let kept = blocking(move || files.keep()).await?;
    kept.map_err(|e| e.into_error(&action).vm(session.vm()))?;
    skipped.check(&action).map_err(|e| e.vm(session.vm()))?;
    Ok(report)
}

/// Waits for the unpacking, and then for the guest's command.
///
/// A failure on one side usually makes the other side fail too, so this takes care to report the original cause.
async fn wait_for_both_sides(
    mut running: RunningCommand,
    unpacking: impl Future<Output = Result<Result<Unpacked, UnpackFailure>>>,
    action: &str,
    limits: CopyLimits,
    session: &Session,
) -> Result<Unpacked> {
    let mut unpacking = pin!(unpacking);
    let mut deadline = pin!(tokio::time::sleep(limits.time));
    let unpack_error = |failure: UnpackFailure| failure.into_error(action).vm(session.vm());
    let stop_error = |stop: ReceiveStop| stop.into_error(action).vm(session.vm());

    let unpacked = tokio::select! {
        unpacked = &mut unpacking => unpacked?,
        () = &mut deadline => {
            // A blocking thread cannot be cancelled. But ending the guest's side ends the stream, and with it the
            // unpacking, so an incomplete archive is only a result of the timeout. A complete one is no success either,
            // because the guest's exit status is now unknown.
            drop(running);
            return match unpacking.await? {
                Ok(_) | Err(UnpackFailure::Incomplete(_)) => {
                    Err(stop_error(ReceiveStop::TimedOut(limits.time)))
                }
                Err(failure) => Err(unpack_error(failure)),
            };
        }
    };
    match &unpacked {
        Err(UnpackFailure::Incomplete(source)) if source.kind() == io::ErrorKind::TimedOut => {
            return Err(stop_error(ReceiveStop::Silent(limits.silence)));
        }
        // If the archive is incomplete, the guest's own error will say more, so wait for it.
        Ok(_) | Err(UnpackFailure::Incomplete(_)) => {}
        // The cause is on this side, such as a refused entry or a full disk, and the guest has nothing to add.
        Err(_) => return unpacked.map_err(unpack_error),
    }

    let ended = tokio::select! {
        ended = running.ended() => ended?,
        () = &mut deadline => return Err(stop_error(ReceiveStop::TimedOut(limits.time))),
        () = tokio::time::sleep(timeouts::COPY_END) => {
            return Err(match unpacked {
                Ok(_) => stop_error(ReceiveStop::DidNotExit),
                Err(failure) => unpack_error(failure),
            });
        }
    };
    // The guest's error comes first, because it explains an incomplete archive. `kind` only decides whether the error
    // says that a partial directory remains. If it is unknown, `File` leaves that note out.
    let kind = unpacked.as_ref().map_or(CopyKind::File, |unpacked| unpacked.files.kind());
    check_guest_status(action, session, &ended)
        .map_err(|e| note_partial_copy(e, kind, "the host"))?;
    let mut unpacked = unpacked.map_err(unpack_error)?;

    // GNU tar leaves sockets out of the archive, so they only appear in its warnings.
    let stderr = output::escape_controls(&ended.stderr);
    for line in stderr.lines().filter_map(|line| line.strip_suffix(TAR_SOCKET_WARNING)) {
        unpacked.skipped.add(line.trim_start_matches("tar: ").as_bytes());
    }
    Ok(unpacked)
}

/// The time limit that has ended a copy. See the table above.
enum ReceiveStop {
    TimedOut(Duration),
    Silent(Duration),
    DidNotExit,
}

impl ReceiveStop {
    fn into_error(self, action: &str) -> Error {
        let (kind, problem, hint) = match self {
            ReceiveStop::TimedOut(limit) => (
                ErrorKind::TimedOut,
                format!("the copy did not finish within {}", format_duration(limit)),
                "copy less, or allow more time (`CopyLimits::time`; `fleetbox cp --timeout`)",
            ),
            ReceiveStop::Silent(limit) => (
                ErrorKind::TimedOut,
                format!("the guest sent nothing for {}", format_duration(limit)),
                "check that the guest is responsive; if it is just slow, raise `CopyLimits::silence`",
            ),
            ReceiveStop::DidNotExit => (
                ErrorKind::Copy,
                format!(
                    "the copy command in the guest did not exit within {} of sending its archive",
                    format_duration(timeouts::COPY_END)
                ),
                "check which program the guest runs as `tar`",
            ),
        };
        Error::new(kind, format!("cannot {action}"))
            .because(&problem)
            .hint(hint)
            .detail("any part of a directory that was already copied remains on the host")
    }
}

/// Lets the blocking thread read the guest's output. A read fails with [`io::ErrorKind::TimedOut`] if the guest sends
/// nothing for too long.
struct GuestStream {
    output: ChildOutput,
    silence: Duration,
}

impl Read for GuestStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let reading = async { tokio::time::timeout(self.silence, self.output.read(buffer)).await? };
        background::runtime().block_on(reading)
    }
}
