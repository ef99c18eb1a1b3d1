//! Owns reaching an engine with the system's ssh, and putting the command there.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;

use super::transport;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::base::{env, work};
use crate::disk::host_file::HostFile;
use crate::ssh::shell_word;
use crate::sys::which::which;

const LACKS: &str = "no fleetbox for ";
/// Runs the first of the named files that the state root has, else the command on PATH. Each script is one line, which any
/// login shell passes on.
const SERVE: &str = r#"for f; do f=${FLEETBOX_HOME:-$HOME/.fleetbox}/bin/$f; [ -x "$f" ] && exec "$f" serve --stdio; done; [ "$(fleetbox serve -V 2>&1)" = "$0" ] && exec fleetbox serve --stdio; echo "no fleetbox for $(uname -sm)" >&2"#;
/// Stores its input under the name `$0`, if it has the digest `$1` and runs.
const INSTALL: &str = r#"set -e; umask 77; d=${FLEETBOX_HOME:-$HOME/.fleetbox}/bin; mkdir -p "$d"; cd "$d"; find . -name "fleetbox-*" -atime +7 -delete; new=$0.$$; trap "rm -f $new" EXIT; cat >$new; echo "$1  $new" | sha256sum -c >&2; chmod 755 $new; ./$new version; mv $new "$0""#;

pub(super) struct SshRoute {
    destination: String,
    port: Option<u16>,
}

impl SshRoute {
    /// The error is a hint.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (text, hint) = (
            text.trim_end_matches('/'),
            "write ssh://[user@]host[:port], and an IPv6 address in brackets",
        );
        let (destination, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
            Some((rest, port)) => (rest, Some(port.parse().map_err(|_| hint)?)),
            None => (text, None),
        };
        let is_plain = |c: char| {
            c.is_alphanumeric() || "@.-_[]%".contains(c) || c == ':' && destination.ends_with(']')
        };
        if !destination.chars().all(is_plain)
            || destination.split('@').any(|part| part.is_empty() || part.starts_with('-'))
        {
            return Err(hint.to_owned());
        }
        Ok(Self { destination: destination.replace(['[', ']'], ""), port })
    }

    /// ssh stays in the foreground, where it can ask for a password, and ignores Ctrl-C.
    fn ssh(
        &self,
        script: &str,
        arguments: impl IntoIterator<Item = String>,
        options: &str,
    ) -> Command {
        let mut ssh = Command::new("/bin/sh");
        ssh.args([
            "-c",
            r#"trap '' INT; exec ssh "$@""#,
            "sh",
            options,
            "-oClearAllForwardings=yes",
            "-oRemoteCommand=none",
        ]);
        let words = ["exec".to_owned()]
            .into_iter()
            .chain(env::for_engine())
            .chain(["sh", "-c", script].map(str::to_owned))
            .chain(arguments);
        ssh.args(self.port.map(|port| format!("-p{port}")))
            .args(["--", &self.destination])
            .args(words.map(|word| shell_word(&word)));
        ssh
    }

    pub(super) fn command(&self) -> Command {
        let version = if env::path(env::HOST_COMMAND).is_some() {
            "none"
        } else {
            concat!("fleetbox-serve ", env!("CARGO_PKG_VERSION"))
        };
        // The host gets neither the agent nor the display.
        self.ssh(
            SERVE,
            [version.to_owned()].into_iter().chain(commands().into_iter().map(|(name, _)| name)),
            "-Tax",
        )
    }

    pub(super) async fn install(&self, error: Error, progress: &ProgressSink) -> Result<()> {
        let Some((_, system)) = error.detail_text().and_then(|said| said.rsplit_once(LACKS)) else {
            return Err(error);
        };
        let hint = "install this release of fleetbox there, or name its static command, or a directory of them, in FLEETBOX_HOST_COMMAND";
        let machine = match system.lines().next() {
            Some("Linux x86_64") => 62,
            Some("Linux aarch64") => 183,
            _ => 0,
        };
        let fits = |path: &Path| {
            let mut head = [0; 19];
            File::open(path).and_then(|mut file| file.read_exact(&mut head)).is_ok()
                && head.starts_with(b"\x7fELF")
                && head[18] == machine
        };
        let found = commands().into_iter().find(|(_, path)| fits(path));
        let (name, path) = found.ok_or_else(|| {
            Error::new(
                ErrorKind::HostUnreachable,
                format!("neither side has a fleetbox for {system}"),
            )
            .hint(hint)
        })?;
        progress.note(format!("sends {} to {}", path.display(), self.destination));
        let (digest, content) = work::run("hash the command", move |_| {
            let content = std::fs::read(&path).map_err(|e| Error::io("read", &path, e))?;
            Ok((hex(&Sha256::digest(&content)), content))
        })
        .await?;
        let installed = transport::run(
            self.ssh(INSTALL, [name, digest], "-TaxC"),
            &content,
            Duration::from_mins(20),
        )
        .await;
        installed.map(drop).map_err(|e| e.within("cannot install the command").hint(hint))
    }
}

/// The commands that this host can send, each with its name on the other host.
fn commands() -> Vec<(String, PathBuf)> {
    let own = std::env::current_exe().ok().filter(|path| path.ends_with("fleetbox"));
    let places = env::path(env::HOST_COMMAND).or(own).or_else(|| which("fleetbox")).into_iter();
    let files = places.flat_map(|place| {
        ["x86_64", "aarch64"]
            .map(|arch| place.join(format!("fleetbox-{arch}-unknown-linux-musl")))
            .into_iter()
            .chain([place])
    });
    files
        .filter_map(|path| {
            Some((
                format!(
                    "fleetbox-{}",
                    hex(&Sha256::digest(HostFile::open(&path).ok()?.stamp)[..12])
                ),
                path,
            ))
        })
        .collect()
}
