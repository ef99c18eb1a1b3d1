//! Builds the command that runs the guest's side of a copy, and checks the guest path.
//!
//! The commands run the scripts in `guest/copy/`, which resolve the path as `cp` would and then run tar. `receive` and
//! `send` are named from the guest's point of view.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::CopyPlacement;
use super::pack::CopySource;
use crate::base::error::{Error, ErrorKind, Result};
use crate::guest::Script;
use crate::guest::copy::{RECEIVE, RECEIVE_EXACTLY, SEND};
use crate::ssh::command::Command;
use crate::ssh::output;
use crate::ssh::session::Session;

/// The kind of file that is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyKind {
    File,
    Dir,
}

/// Checks that a guest path is absolute and contains no NUL.
pub(super) fn check(guest: &str) -> Result<()> {
    let problem = match guest {
        guest if !guest.starts_with('/') => "is not absolute",
        guest if guest.contains('\0') => "contains NUL",
        _ => return Ok(()),
    };
    let shown = output::label(guest.as_bytes(), super::LABEL_CHARS);
    Err(Error::new(ErrorKind::InvalidPath, format!("the guest path {shown} {problem}"))
        .hint("use an absolute guest path, such as /tmp/data"))
}

/// Returns the command that unpacks an archive from its standard input to the path `guest`.
pub(super) fn receive(
    session: &Session,
    guest: &str,
    source: &CopySource,
    placement: CopyPlacement,
) -> Command {
    let is_exact = placement == CopyPlacement::Exact;
    let mut command = script(session, if is_exact { RECEIVE_EXACTLY } else { RECEIVE }, guest);
    // Like `cp`, the script appends the base name if the destination is a directory. An exact copy goes to `guest`
    // itself, so it passes an empty name.
    let base_name = if is_exact { None } else { source.base() };
    command.arg(OsStr::from_bytes(base_name.unwrap_or_default()));
    command.arg(if source.kind == CopyKind::Dir { "d" } else { "f" });
    // A directory's archive contains only what is inside it, so its own mode and time are passed here.
    command.args([format!("{:o}", source.mode), source.mtime.to_string()]);
    command
}

/// Returns the command that packs the path `guest`. It prints a line with `d` or `f` for the kind, and then an archive.
pub(super) fn send(session: &Session, guest: &str) -> Command {
    script(session, SEND, guest)
}

fn script(session: &Session, script: Script, guest: &str) -> Command {
    let mut command = Command::script(session, script);
    // tar's messages are parsed, so they must not depend on the guest's locale.
    command.arg(guest).env("LC_ALL", "C");
    command
}

/// The last component of a path, or `None` if that is `.`, `..` or the root.
pub(super) fn base_name(path: &[u8]) -> Option<&[u8]> {
    let name = path.rsplit(|b| *b == b'/').find(|component| !component.is_empty())?;
    if name == b"." || name == b".." { None } else { Some(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_names() {
        for (path, name) in [
            ("/a/b", Some("b")),
            ("/a/b//", Some("b")),
            ("b", Some("b")),
            ("/a/b/.", None),
            ("/a/..", None),
            ("/", None),
            ("", None),
            ("/a/...", Some("...")),
        ] {
            assert_eq!(base_name(path.as_bytes()), name.map(str::as_bytes), "{path}");
        }
    }

    #[test]
    fn a_relative_guest_path_is_refused() {
        for path in ["", "tmp", "~/x", "./x", "/tmp/\0"] {
            assert_eq!(check(path).unwrap_err().kind(), ErrorKind::InvalidPath);
        }
    }
}
