//! Owns a copy from a guest while it runs: the stream, and the time limits that end it. It must not wait for a guest
//! without a limit, nor let the way the guest ends hide why the copy failed.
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
    CopyPlacement, GuestUser, LABEL_CHARS, blocking, check_guest_status, copy_request, host_side,
    note_partial_copy,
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
/// A file appears whole or not at all. Dropping the future ends both sides. What was already copied of a directory
/// stays.
pub(crate) async fn copy_from(
    session: &Session,
    guest: &str,
    host: &Path,
    limits: CopyLimits,
    user: GuestUser,
    placement: CopyPlacement,
) -> Result<CopyReport> {
    let what =
        format!("copy {} to {}", output::label(guest.as_bytes(), LABEL_CHARS), host.display());
    guest_side::check(guest).map_err(|e| e.vm(session.vm()))?;
    let path = host.to_owned();
    let is_exact = placement == CopyPlacement::Exact;
    blocking(
        move || if is_exact { host_side::prepare_exact(&path) } else { host_side::check(&path) },
    )
    .await??;
    let (packets, receiver) = mpsc::channel(PACKETS_AHEAD);
    let mut command = guest_side::send(session, guest);
    if user == GuestUser::Root {
        command.sudo();
    }
    let request = copy_request(&command, &what, None, Sink::Stream(packets))?;
    let running = RunningCommand::start(session, request);
    let output = ChildOutput::new(receiver, running.lost());
    let stream = GuestStream { output, silence: limits.silence };
    let path = host.to_owned();
    let base = base_name(guest.as_bytes()).filter(|_| !is_exact).map(<[u8]>::to_owned);
    let unpacking = blocking(move || {
        let base = base.as_deref().map(OsStr::from_bytes);
        unpack::unpack(stream, &path, base, limits)
    });
    let Unpacked { files, report, skipped } =
        wait_for_both_sides(running, unpacking, &what, limits, session).await?;
    let kept = blocking(move || files.keep()).await?;
    kept.map_err(|e| e.into_error(&what).vm(session.vm()))?;
    skipped.check(&what).map_err(|e| e.vm(session.vm())).map(|()| report)
}

/// Waits until both sides have ended, or until there is a reason to stop.
async fn wait_for_both_sides(
    mut running: RunningCommand,
    unpacking: impl Future<Output = Result<Result<Unpacked, UnpackFailure>>>,
    what: &str,
    limits: CopyLimits,
    session: &Session,
) -> Result<Unpacked> {
    let mut unpacking = pin!(unpacking);
    let mut late = pin!(tokio::time::sleep(limits.time));
    let failed = |failure: UnpackFailure| failure.into_error(what).vm(session.vm());
    let stopped = |stop: ReceiveStop| stop.into_error(what).vm(session.vm());
    let unpacked = tokio::select! {
        unpacked = &mut unpacking => unpacked?,
        () = &mut late => {
            // This ends the guest's side, and with it the stream and the unpacking.
            drop(running);
            return match unpacking.await? {
                Ok(_) | Err(UnpackFailure::Incomplete(_)) => {
                    Err(stopped(ReceiveStop::TimedOut(limits.time)))
                }
                Err(failure) => Err(failed(failure)),
            };
        }
    };
    match &unpacked {
        Err(UnpackFailure::Incomplete(source)) if source.kind() == io::ErrorKind::TimedOut => {
            return Err(stopped(ReceiveStop::Silent(limits.silence)));
        }
        Ok(_) | Err(UnpackFailure::Incomplete(_)) => {}
        // What the guest reports explains less than a broken rule or a full disk does.
        Err(_) => return unpacked.map_err(failed),
    }
    let ended = tokio::select! {
        ended = running.ended() => Some(ended?),
        () = &mut late => return Err(stopped(ReceiveStop::TimedOut(limits.time))),
        () = tokio::time::sleep(timeouts::COPY_END) => None,
    };
    // What the guest reports explains more than an incomplete archive does.
    if let Some(ended) = &ended {
        let kind = unpacked.as_ref().map_or(CopyKind::File, |unpacked| unpacked.files.kind());
        check_guest_status(what, session, ended)
            .map_err(|e| note_partial_copy(e, kind, "the host"))?;
    }
    let mut unpacked = unpacked.map_err(failed)?;
    if let Some(ended) = &ended {
        // GNU tar leaves sockets out by itself.
        let said = output::escape_controls(&ended.stderr);
        for line in said.lines().filter_map(|line| line.strip_suffix(": socket ignored")) {
            unpacked.skipped.add(line.trim_start_matches("tar: ").as_bytes());
        }
    }
    if ended.is_none() {
        return Err(stopped(ReceiveStop::DidNotExit));
    }
    Ok(unpacked)
}

/// Why fleetbox ends the guest's side.
enum ReceiveStop {
    TimedOut(Duration),
    Silent(Duration),
    DidNotExit,
}

impl ReceiveStop {
    fn into_error(self, what: &str) -> Error {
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
        Error::new(kind, format!("cannot {what}"))
            .because(&problem)
            .hint(hint)
            .detail("any part of a directory that was already copied remains on the host")
    }
}

/// The guest's output, as it is read on a thread that blocks. Reading fails with [`io::ErrorKind::TimedOut`] if the
/// guest sends nothing for too long.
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
