//! Defines the exit codes of the `fleetbox` command, and chooses the code for an error.
//!
//! `args/examples.rs` and `docs/src/cli.md` list them for users. The codes from 124 on follow the conventions of
//! shells, timeout(1) and ssh(1). A command that meets several failures exits with the highest of their codes.

use fleetbox::{Blame, Error, ErrorKind};

/// A test or command failed, or the named VM, image or snapshot does not exist.
pub(crate) const FAILED: u8 = 1;
pub(crate) const INVALID_REQUEST: u8 = 2;
/// The host lacks something that the command needs.
pub(crate) const HOST_UNSUITABLE: u8 = 3;
/// The guest failed, or the health check found a problem in it.
pub(crate) const GUEST_FAILED: u8 = 4;
/// A test neither passed nor failed.
pub(crate) const INCONCLUSIVE: u8 = 5;
/// A bug in fleetbox.
pub(crate) const INTERNAL: u8 = 70;
pub(crate) const TIMED_OUT: u8 = 124;
pub(crate) const CANNOT_EXECUTE: u8 = 126;
pub(crate) const PROGRAM_NOT_FOUND: u8 = 127;
/// A program that was killed by a signal gets this code plus the signal's number.
pub(crate) const SIGNAL_BASE: u8 = 128;
/// SIGINT, which is what Ctrl-C sends.
pub(crate) const INTERRUPTED: u8 = SIGNAL_BASE + 2;
/// SIGPIPE: nobody reads the output any more.
pub(crate) const BROKEN_PIPE: u8 = SIGNAL_BASE + 13;
/// SIGTERM.
pub(crate) const TERMINATED: u8 = SIGNAL_BASE + 15;
/// There is no exit code of the user's program to pass on: it could not be run, or its result or output was lost.
pub(crate) const NO_RESULT: u8 = 255;

pub(crate) fn for_error(error: &Error) -> u8 {
    for_kind(error.kind())
}

/// Chooses the code by who can fix the error, which the library calls its *blame*.
pub(crate) fn for_kind(kind: ErrorKind) -> u8 {
    // The library blames these on the request too. But such a request is well formed, and only the current state, such
    // as a missing or stopped VM, makes it fail.
    if matches!(kind, ErrorKind::NotFound | ErrorKind::NotRunning | ErrorKind::Conflict) {
        return FAILED;
    }
    match kind.blame() {
        Blame::Request => INVALID_REQUEST,
        Blame::Host => HOST_UNSUITABLE,
        Blame::Guest => GUEST_FAILED,
        Blame::Internal => INTERNAL,
        _ => FAILED,
    }
}
