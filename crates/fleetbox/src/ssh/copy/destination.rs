//! Owns the guest's side of a copy: its path in the guest, and the script that decides where the copy goes. It must not
//! move data.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::CopyPlacement;
use super::pack::CopySource;
use crate::base::error::{Error, ErrorKind, Result};
use crate::ssh::command::Command;
use crate::ssh::output;
use crate::ssh::session::Session;

/// The kind of file that is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyKind {
    File,
    Dir,
}

/// Receives a copy in the guest. The arguments are the destination, the base name or nothing, the kind, the mode, and
/// the modification time.
const RECEIVE: &str = r#"
dst=$1 base=$2 kind=$3 mode=$4 mtime=$5
fail() { printf '%s\n' "$1" >&2; exit 1; }
bare=${dst%"${dst##*[!/]}"}; : "${bare:=/}"
if [ -d "$dst" ]; then
  target=$bare; [ -z "$base" ] || target=${bare%/}/$base
else
  [ "$kind" = d ] || [ "$dst" = "$bare" ] || fail "$bare is not a directory"
  target=$bare
fi
if [ "$kind" = f ] && [ -L "$target" ]; then
  link=$(readlink -f -- "$target" && echo x) || fail "$target is a broken link"
  target=${link%?x}
fi
parent=${target%/*}; : "${parent:=/}"
[ -d "$parent" ] || fail "there is no directory $parent"
if [ "$kind" = d ]; then
  made=
  if [ ! -d "$target" ]; then
    [ -e "$target" ] || [ -L "$target" ] && fail "$target exists and is not a directory"
    mkdir -- "$target" || exit 1
    made=1
  fi
  cd "$target" && tar -xpof - || exit $?
  if [ "$made" ]; then touch -d "@$mtime" . && chmod "$mode" .; fi
  exit $?
fi
[ ! -d "$target" ] || fail "$target is a directory"
tmp=$(mktemp -d "$parent/.fleetbox-XXXXXX") || exit 1
trap 'rm -rf -- "$tmp"' EXIT
trap 'exit 1' HUP INT TERM
tar -xpof - -C "$tmp" && mv -f -- "$tmp/f" "$target"
"#;

/// Sends a copy from the guest. The argument is the source. The first line of the output is the kind.
const SEND: &str = r#"
src=$1
fail() { printf '%s\n' "$1" >&2; exit 1; }
# Other tars than GNU's are links to a program with many names.
case $(readlink -f "$(command -v tar)") in */tar | */gtar) set -- --sparse --format=gnu;; *) set --;; esac
if [ -d "$src" ]; then
  cd "$src" && echo d && exec tar -c "$@" -f - .
elif [ -f "$src" ]; then
  cd "${src%/*}/" && echo f && exec tar -ch "$@" -f - "./${src##*/}"
elif [ -e "$src" ]; then
  fail "$src is neither a file nor a directory"
else
  fail "there is no $src"
fi
exit 1
"#;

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
    let preparation = if is_exact { include_str!("exact.sh") } else { "" };
    let mut command = script(session, &format!("{preparation}{RECEIVE}"), guest);
    command.arg(OsStr::from_bytes(source.base().filter(|_| !is_exact).unwrap_or_default()));
    command.arg(if source.kind == CopyKind::Dir { "d" } else { "f" });
    command.args([format!("{:o}", source.mode), source.mtime.to_string()]);
    command
}

/// The command that writes the kind and an archive to its output.
pub(super) fn send(session: &Session, guest: &str) -> Command {
    script(session, SEND, guest)
}

fn script(session: &Session, script: &str, guest: &str) -> Command {
    let mut command = Command::new(session.clone(), "sh");
    // The answers of tar are read below, so they must not depend on the guest's language.
    command.args(["-c", script, "sh", guest]).env("LC_ALL", "C");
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
