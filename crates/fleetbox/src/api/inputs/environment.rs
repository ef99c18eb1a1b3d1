//! The environment variables that a setup runs with, and which of them count as its inputs.
//!
//! A program such as `make` may read any variable, so a setup that runs one depends on the whole environment. But some
//! variables differ in every terminal or CI job, and would make each run miss the cache. The two lists here leave them
//! out. If such a variable is missing from the lists, that only costs a rerun of the setup.
//!
//! Each list consists of names separated by spaces. A trailing `*` matches any suffix.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::digests::{InputContent, digest};
use super::exclusions::InputExclusions;
use crate::base::env;

/// Variables that differ between terminals or test runs, and that almost every program reads. They only count if the
/// user declares them.
const INCIDENTAL_VARIABLES: &str = "_ COLORTERM COLUMNS DISPLAY LINES OLDPWD PATH PYTHONPATH SHLVL TEMP TERM TMP TMPDIR FLEETBOX_* PYTEST_* SSH_AUTH_*";
/// Variables that identify a login, a terminal, a test runner and a CI job, in that order. They only count if a setup
/// reads them by name.
const SESSION_VARIABLES: [&str; 4] = [
    "DBUS_* GNOME_* GPG_* HOME HOSTNAME INVOCATION_ID JOURNAL_STREAM KDE_* LaunchInstanceID PWD SECURITYSESSIONID \
     SESSION_MANAGER SSH_* SUDO_* SYSTEMD_* WAYLAND_* WSL_* XAUTHORITY XDG_* XPC_* _*",
    "ALACRITTY_* ATUIN_* COLORFGBG DIRENV_* GHOSTTY_* GIT_ASKPASS ITERM_* KITTY_* KONSOLE_* LS_COLORS NO_COLOR NVIM PS1 \
     STARSHIP_* STY TERM_* TMUX* VSCODE_* VTE_* WEZTERM_* WINDOW* WT_* ZELLIJ*",
    "BATS_* CARGO CARGO_BIN_EXE_* CARGO_MANIFEST_* CARGO_PKG_* CARGO_TERM_* CONDA_* COV_CORE_* COVERAGE_* DYLD_* \
     LD_LIBRARY_PATH LLVM_PROFILE_FILE MAKE_TERM* MAKEFLAGS MAKELEVEL MFLAGS NEXTEST* PYTHONHASHSEED RUST_BACKTRACE \
     RUST_LOG RUST_RECURSION_COUNT RUST_TEST_* RUSTUP_* SSL_CERT_* TOX_* UV_RUN_* VIRTUAL_ENV* npm_lifecycle_* \
     INIT_CWD NODENV_DIR PYENV_DIR RBENV_DIR",
    "ACTIONS_* AGENT_* BITBUCKET_* BRANCH_NAME BUILD_BUILD* BUILD_DISPLAY_NAME BUILD_ID BUILD_NUMBER BUILD_SOURCE* \
     BUILD_TAG BUILD_URL BUILDKITE* CI_* CIRCLE_* CIRRUS_* CODEBUILD_* DRONE_* EXECUTOR_NUMBER GH_TOKEN GIT_BRANCH \
     GIT_COMMIT GIT_PREVIOUS_* GITEA_* GITHUB_* GITLAB_* HUDSON_* ImageVersion JENKINS_* JOB JOB_* KUBERNETES_* NODE_LABELS \
     NODE_NAME RUN_ARTIFACTS_* RUN_CHANGES_* RUN_DISPLAY_URL RUN_TESTS_DISPLAY_URL RUNNER_* SYSTEM_* TEAMCITY_* TRACEPARENT TRAVIS_*",
];

fn is_listed(name: &str, list: &str) -> bool {
    list.split(' ').any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}

/// Whether the variable is ignored even if a setup reads it by name.
pub(super) fn is_incidental(name: &str) -> bool {
    is_listed(name, INCIDENTAL_VARIABLES)
}

/// This process's environment, with changes that only apply to the setup. `None` removes a variable.
#[derive(Debug, Clone, Default)]
pub struct SetupEnvironment(pub BTreeMap<String, Option<String>>);

impl SetupEnvironment {
    /// The value that the setup sees for a variable.
    pub fn get(&self, name: &str) -> Option<OsString> {
        match self.0.get(name) {
            Some(changed) => changed.as_ref().map(OsString::from),
            None => env::os_or_empty(name),
        }
    }

    /// The digest of a variable's value, or an empty string if the variable is not set.
    pub(super) fn digest_of(&self, name: &str) -> String {
        self.get(name).map_or_default(|value| digest(value.as_encoded_bytes()))
    }

    /// The digests of all variables that count for a program whose reads fleetbox cannot see.
    pub(super) fn content(&self, exclusions: &InputExclusions) -> InputContent {
        let mut variables = BTreeMap::new();
        for name in env::names().chain(self.0.keys().cloned()) {
            let is_ignored = is_incidental(&name)
                || SESSION_VARIABLES.iter().any(|list| is_listed(&name, list))
                || exclusions.excludes_variable(&name);
            if !is_ignored && self.get(&name).is_some() {
                // The key appears in messages, as in "the variable CC changed".
                variables.insert(format!("the variable {name}"), self.digest_of(&name));
            }
        }
        InputContent::from_files(variables)
    }
}
