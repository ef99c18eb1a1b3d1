//! Chooses the environment variables that a host program gets in a guest.
//!
//! The program gets all of them, except the ones that describe the host's session and would be wrong in the guest. A
//! guest on a remote host gets only a few. `docs/src/runner.md` documents the same lists.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use super::places;
use super::scope::Scope;
use crate::report;

pub(crate) const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// These variables are not forwarded, although `applies_in_guest` makes exceptions for `TMPDIR` and the locale, and
/// `PATH` is filtered separately. Each entry is a space-separated list of names, in which `*` matches any text.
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
/// A remote host gets only these variables, because others may hold secrets.
const REMOTE_ALLOWLIST: [&str; 1] = [
    "RUST_* CARGO_PKG_* CARGO_BIN_* CARGO_CRATE_NAME* CARGO_MANIFEST_* NEXTEST* PROPTEST_* INSTA_*",
];

#[derive(Debug, Default)]
pub(crate) struct Variables {
    pub values: BTreeMap<OsString, OsString>,
    /// Directories to search before those of the guest's `PATH`.
    pub path: Vec<PathBuf>,
    /// The variables that were left out only because the guest is on a remote host.
    withheld: Vec<String>,
}

impl Variables {
    /// Chooses from this process's environment. The `requested` names, from `--env`, are always forwarded unchanged.
    /// `scope` says which host paths the guest can see.
    pub(crate) fn choose(scope: &Scope, requested: &[String], is_remote: bool) -> Self {
        let mut chosen = Self::default();
        for (name, value) in env::vars_os() {
            let name_text = name.to_string_lossy().into_owned();
            // The library path is filtered below.
            let applies = name_text != LIBRARY_PATH && applies_in_guest(&name_text, &value, scope);
            let may_be_sent = !is_remote || is_listed(&REMOTE_ALLOWLIST, &name_text);
            if requested.contains(&name_text) || (applies && may_be_sent) {
                chosen.values.insert(name, value);
            } else if applies {
                chosen.withheld.push(name_text);
            }
        }
        chosen.withheld.sort();

        // The two search paths keep only the directories that the guest can see. `PATH` is stored separately, because
        // it extends the guest's own value instead of replacing it.
        if !requested.iter().any(|name| name == "PATH") {
            chosen.path = visible_dirs_in("PATH", scope);
        }
        if !requested.iter().any(|name| name == LIBRARY_PATH) {
            for dir in visible_dirs_in(LIBRARY_PATH, scope) {
                chosen.add_library_dir(&dir);
            }
        }

        if scope.has_host_root {
            // The guest sees the host's root file system (`--host-root`), and so can run its toolchains. By default,
            // they are found relative to HOME. That differs in the guest, so name them explicitly.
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

/// Whether the host's value of a variable also makes sense in the guest.
fn applies_in_guest(name: &str, value: &OsStr, scope: &Scope) -> bool {
    match name {
        // Keep it if the path leads to the same directory in the guest.
        "TMPDIR" => scope.resolves_in_guest(value.as_ref()),
        // Without the host's root file system, a guest only has the built-in locales, and its programs would complain
        // about any other.
        _ if matches!(name, "LANG" | "LANGUAGE") || name.starts_with("LC_") => {
            scope.has_host_root || ["C", "POSIX", "C.UTF-8"].iter().any(|known| value == *known)
        }
        _ => !is_listed(&SESSION_VARIABLES, name),
    }
}

/// Whether `name` matches a pattern in a list such as [`SESSION_VARIABLES`].
fn is_listed(lines: &[&str], name: &str) -> bool {
    let matches = |pattern: &str| match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    };
    lines.iter().flat_map(|line| line.split(' ')).any(matches)
}

/// The directories of a search path that the guest can see.
fn visible_dirs_in(variable: &str, scope: &Scope) -> Vec<PathBuf> {
    let value = env::var_os(variable).unwrap_or_default();
    let mut visible = Vec::new();
    for dir in env::split_paths(&value) {
        if let Ok(canonical) = dir.canonicalize()
            && scope.is_visible(&canonical)
        {
            // The guest sees the directory itself, but this spelling may lead through a symbolic link that it cannot
            // see. In that case, use the canonical path.
            visible.push(if scope.resolves_in_guest(&dir) { dir } else { canonical });
        }
    }
    visible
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
