//! Chooses the environment variables that a host program gets in a guest.
//!
//! It gets all of them, except for those that describe the host's session and would be wrong in the guest.
//! `docs/src/runner.md` has the same lists.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::places;
use super::scope::Scope;
use crate::report;

pub(crate) const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// These are not forwarded. A final `*` stands for any ending.
const SESSION_VARIABLES: [&str; 10] = [
    "HOME USER LOGNAME SHELL MAIL HOSTNAME",
    "PATH PWD OLDPWD SHLVL _ BASH_FUNC_* BASH_ENV ENV",
    "TMPDIR TMP TEMP XDG_*",
    "LANG LANGUAGE LC_*",
    "DISPLAY WAYLAND_DISPLAY XAUTHORITY DBUS_*",
    "SSH_* SUDO_* GPG_AGENT_INFO TMUX TMUX_PANE STY",
    "INVOCATION_ID JOURNAL_STREAM NOTIFY_SOCKET LISTEN_*",
    "MAKEFLAGS MFLAGS CARGO_MAKEFLAGS",
    "http_proxy https_proxy all_proxy no_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY NO_PROXY",
    "FLEETBOX_* CARGO_TARGET_*_RUNNER",
];
/// A remote host gets only these, because others may hold secrets.
const REMOTE_ALLOWLIST: [&str; 1] = [
    "RUST_* CARGO_PKG_* CARGO_BIN_* CARGO_CRATE_NAME* CARGO_MANIFEST_* NEXTEST* PROPTEST_* INSTA_*",
];

#[derive(Debug, Default)]
pub(crate) struct Variables {
    pub values: BTreeMap<OsString, OsString>,
    /// Directories to search before those of the guest's `PATH`.
    pub path: Vec<PathBuf>,
    /// The names that a local guest would have got, but a remote one does not.
    withheld: Vec<String>,
}

impl Variables {
    /// `asked` are the names that are passed on in any case.
    pub(crate) fn choose(scope: &Scope, asked: &[String], is_remote: bool) -> Self {
        let mut chosen = Self::default();
        for (name, value) in env::vars_os() {
            let word = name.to_string_lossy().into_owned();
            // The library path is filtered below.
            let applies = word != LIBRARY_PATH && applies_in_guest(&word, &value, scope);
            let may_be_sent = !is_remote || is_listed(&REMOTE_ALLOWLIST, &word);
            if asked.contains(&word) || applies && may_be_sent {
                chosen.values.insert(name, value);
            } else if applies {
                chosen.withheld.push(word);
            }
        }
        chosen.withheld.sort();
        if !asked.iter().any(|name| name == "PATH") {
            chosen.path = visible_dirs_in("PATH", scope);
        }
        if !asked.iter().any(|name| name == LIBRARY_PATH) {
            for dir in visible_dirs_in(LIBRARY_PATH, scope) {
                chosen.add_library_dir(&dir);
            }
        }
        if scope.has_host_root {
            // Their defaults are relative to HOME, which is the guest's.
            for (name, dir) in places::toolchain_variables() {
                chosen.values.entry(name.into()).or_insert(dir.into());
            }
        }
        chosen
    }

    pub(crate) fn report_withheld(&self) {
        if !self.withheld.is_empty() {
            let names = self.withheld.join(" ");
            report::warning(&format!(
                "these variables were not sent to the remote host; to send one, use --env: {names}"
            ));
        }
    }

    pub(crate) fn set(&mut self, name: &str, value: impl AsRef<OsStr>) {
        self.values.insert(name.into(), value.as_ref().to_owned());
    }

    pub(crate) fn get(&self, name: &str) -> Option<&OsStr> {
        self.values.get(OsStr::new(name)).map(OsString::as_os_str)
    }

    pub(crate) fn add_library_dir(&mut self, dir: &Path) {
        let dirs = self.values.entry(LIBRARY_PATH.into()).or_default();
        if !dirs.is_empty() {
            dirs.push(":");
        }
        dirs.push(dir);
    }
}

fn applies_in_guest(name: &str, value: &OsStr, scope: &Scope) -> bool {
    match name {
        "TMPDIR" => scope.resolves_in_guest(value.as_ref()),
        // A guest has no other locales, and its programs would complain about them.
        _ if matches!(name, "LANG" | "LANGUAGE") || name.starts_with("LC_") => {
            scope.has_host_root || ["C", "POSIX", "C.UTF-8"].iter().any(|known| value == *known)
        }
        _ => !is_listed(&SESSION_VARIABLES, name),
    }
}

fn is_listed(lines: &[&str], name: &str) -> bool {
    let matches = |pattern: &str| match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    };
    lines.iter().flat_map(|line| line.split(' ')).any(matches)
}

/// The directories of a search path that the guest sees. One that is named through an unshared link gets its real name.
fn visible_dirs_in(variable: &str, scope: &Scope) -> Vec<PathBuf> {
    let value = env::var_os(variable).unwrap_or_default();
    let name_in_guest = |dir: PathBuf| {
        let real = dir.canonicalize().ok().filter(|real| scope.is_visible(real))?;
        Some(if scope.resolves_in_guest(&dir) { dir } else { real })
    };
    env::split_paths(&value).filter_map(name_in_guest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_the_variables_that_stay_behind() {
        let page = include_str!("../../../../docs/src/runner.md");
        for pattern in SESSION_VARIABLES.iter().flat_map(|line| line.split(' ')) {
            assert!(page.contains(&format!("`{pattern}`")), "{pattern}");
        }
    }

    #[test]
    fn only_the_hosts_session_stays_behind() {
        let applies = |name, value: &str| applies_in_guest(name, value.as_ref(), &Scope::default());
        for name in ["CI", "OUT_DIR", "CARGO_BIN_EXE_my-tool", "CARGO_TARGET_TMPDIR", "HOMEBREW"] {
            assert!(applies(name, "x"), "{name}");
        }
        for name in ["HOME", "SSH_AUTH_SOCK", "TMPDIR", "CARGO_TARGET_X86_64_LINUX_RUNNER"] {
            assert!(!applies(name, "/tmp"), "{name}");
        }
        assert!(applies("LC_ALL", "C") && !applies("LC_ALL", "de_DE.UTF-8"));
    }
}
