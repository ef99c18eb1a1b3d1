//! A private state directory for a test. Dropping it deletes its VMs through the CLI, and fails the test if anything is
//! left.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use crate::process::{self, FLEETBOX, Ran};

/// Nothing of a VM is left soon after the process that held it has ended. On a busy host that takes longer than the
/// usual instant.
pub(crate) const GONE: Duration = Duration::from_mins(1);

pub(crate) struct Home {
    _dir: TempDir,
    root: PathBuf,
}

impl Home {
    pub(crate) fn new() -> Self {
        Self::below("")
    }

    /// A state directory that is to be made at that place in a temporary directory.
    pub(crate) fn below(place: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("fbt").tempdir_in("/tmp").unwrap();
        Self {
            root: if place.is_empty() { dir.path().into() } else { dir.path().join(place) },
            _dir: dir,
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.root
    }

    pub(crate) fn cluster(&self, cluster: &str) -> PathBuf {
        self.path().join("clusters").join(cluster)
    }

    pub(crate) fn socket(&self, cluster: &str) -> PathBuf {
        self.cluster(cluster).join("holder.sock")
    }

    /// A command for any program, with this state directory and none of the caller's other fleetbox settings.
    pub(crate) fn program(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("FLEETBOX_") {
                command.env_remove(name);
            }
        }
        command.env("FLEETBOX_HOME", self.path()).stdin(Stdio::null());
        command
    }

    pub(crate) fn command<I: IntoIterator<Item = S>, S: AsRef<OsStr>>(&self, words: I) -> Command {
        let mut command = self.program(FLEETBOX);
        command.args(words);
        command
    }

    pub(crate) fn run<I: IntoIterator<Item = S>, S: AsRef<OsStr>>(&self, words: I) -> Ran {
        self.command(words).output().unwrap().into()
    }

    #[track_caller]
    pub(crate) fn ok<const N: usize>(&self, words: [&str; N]) -> String {
        self.run(words).ok()
    }

    /// Starts a VM with the fake backend.
    #[track_caller]
    pub(crate) fn up(&self, name: &str) {
        self.ok(["up", name, "--backend", "fake"]);
    }

    /// The rows of `ls -o json`.
    #[track_caller]
    pub(crate) fn rows(&self) -> Vec<serde_json::Value> {
        serde_json::from_str(&self.ok(["ls", "-o", "json"])).unwrap()
    }

    /// The state `ls` gives for a name, if it lists it.
    #[track_caller]
    pub(crate) fn state(&self, name: &str) -> Option<String> {
        let rows = self.rows();
        let row = rows.iter().find(|row| row["name"] == name)?;
        Some(row["state"].as_str().unwrap().to_owned())
    }

    /// Every process that belongs to this state directory.
    pub(crate) fn processes(&self) -> Vec<u32> {
        process::with_text(self.path())
    }

    #[track_caller]
    pub(crate) fn assert_no_process_within(&self, limit: Duration) {
        let began = std::time::Instant::now();
        let mut pause = Duration::from_millis(2);
        loop {
            let left = self.processes();
            if left.is_empty() {
                return;
            }
            assert!(began.elapsed() < limit, "left:\n{}", process::describe(&left));
            std::thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(50));
        }
    }

    /// The existing directories of clusters, and their entries.
    pub(crate) fn clusters(&self) -> Vec<PathBuf> {
        let list = |dir: &Path| -> Vec<PathBuf> {
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            entries.map(|entry| entry.path()).collect()
        };
        let clusters = list(&self.path().join("clusters"));
        let inside: Vec<PathBuf> = clusters.iter().flat_map(|dir| list(dir)).collect();
        clusters.into_iter().chain(inside).collect()
    }

    #[track_caller]
    pub(crate) fn assert_no_cluster_within(&self, limit: Duration) {
        let began = std::time::Instant::now();
        let mut pause = Duration::from_millis(2);
        loop {
            let left = self.clusters();
            if left.is_empty() {
                return;
            }
            assert!(began.elapsed() < limit, "left: {left:?}");
            std::thread::sleep(pause);
            pause = (pause * 2).min(Duration::from_millis(50));
        }
    }

    /// Asserts that nothing is left in the state directory: no process, no VM, no cluster.
    #[track_caller]
    pub(crate) fn assert_untouched(&self) {
        self.assert_no_process_within(GONE);
        self.assert_no_cluster_within(GONE);
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        // If a test gave the state directory to another user, root deletes the VMs as that user would with sudo.
        let owner = std::fs::metadata(self.path()).map_or(0, |metadata| metadata.uid());
        let run = |words: Vec<&str>| -> Ran {
            let mut command = self.command(words);
            if owner != 0 && process::is_root() {
                command.env("SUDO_UID", owner.to_string());
            }
            command.output().unwrap().into()
        };
        let listed = run(vec!["ls", "-q"]);
        let removed = run(["rm", "-f"].into_iter().chain(listed.stdout.lines()).collect());
        if std::thread::panicking() {
            // The test has failed already, so this only ends the processes that are left.
            for pid in self.processes() {
                eprintln!("ends {}", process::describe(&[pid]));
                let _ = rustix::process::kill_process(
                    rustix::process::Pid::from_raw(pid.cast_signed()).unwrap(),
                    rustix::process::Signal::KILL,
                );
            }
            return;
        }
        assert!(listed.code == 0, "{listed:?}");
        // If there is no VM, `rm` gets no name and fails.
        assert!(removed.code == 0 || listed.stdout.is_empty(), "{removed:?}");
        self.assert_untouched();
    }
}
