//! Owns the guest's side of a copy: its path in the guest, and the script that decides where the copy goes. It must not
//! move data.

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

/// Checks that this is an absolute path.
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

/// The command that reads an archive from its input.
pub(super) fn receive(
    session: &Session,
    guest: &str,
    source: &CopySource,
    placement: CopyPlacement,
) -> Command {
    let is_exact = placement == CopyPlacement::Exact;
    let mut command = script(session, if is_exact { RECEIVE_EXACTLY } else { RECEIVE }, guest);
    command.arg(OsStr::from_bytes(source.base().filter(|_| !is_exact).unwrap_or_default()));
    command.arg(if source.kind == CopyKind::Dir { "d" } else { "f" });
    command.args([format!("{:o}", source.mode), source.mtime.to_string()]);
    command
}

/// The command that writes the kind and an archive to its output.
pub(super) fn send(session: &Session, guest: &str) -> Command {
    script(session, SEND, guest)
}

fn script(session: &Session, script: Script, guest: &str) -> Command {
    let mut command = Command::script(session, script);
    // The answers of tar are read below, so they must not depend on the guest's language.
    command.arg(guest).env("LC_ALL", "C");
    command
}

/// The last component of a path, or `None` if that is `.`, `..` or the root.
pub(super) fn base_name(path: &[u8]) -> Option<&[u8]> {
    let end = path.iter().rposition(|b| *b != b'/')? + 1;
    let start = path[..end].iter().rposition(|b| *b == b'/').map_or(0, |at| at + 1);
    Some(&path[start..end]).filter(|name| *name != b"." && *name != b"..")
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
