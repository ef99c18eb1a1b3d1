//! Shows host files in a guest, which reads them on demand and writes only to an overlay of its own.
//!
//! 1. `places.rs` finds the directories that a program needs, and the caller lists them in a [`SharePlan`].
//! 2. [`Share::mount`] starts `guest/share/main.py`, which mounts a FUSE file system and puts an overlay on each directory.
//! 3. That program sends the guest kernel's FUSE requests to its standard output. `relay.rs` hands them to `server.rs`,
//!    which answers from `tree.rs`, within the limits of `scope.rs`.
//! 4. `launch.rs` starts the user's program, with the variables that `variables.rs` has chosen.
//!
//! Sharing is thus one long command, and works with every VMM, in forks, and on remote hosts.

pub(crate) mod launch;
pub(crate) mod places;
mod plan;
#[cfg(target_os = "linux")]
mod relay;
pub(crate) mod scope;
#[cfg(target_os = "linux")]
mod server;
#[cfg(all(test, target_os = "linux"))]
mod tests;
#[cfg(target_os = "linux")]
mod tree;
pub(crate) mod variables;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fleetbox::__private::{CHANGED_PATH, file_relay, new_error, root_script};
use fleetbox::{Child, ChildOutput, Error, ErrorKind, Result, Stdio, Vm, harmless};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinHandle;

pub(crate) use self::plan::{HostGlibc, SharePlan, user_mounts};
use crate::report;

/// Where the guest sees everything in the scope, read-only and below its host path.
const HOST_IN_GUEST: &str = "/run/fleetbox-share/host";
/// Where the guest keeps what it has written to a shared directory, below its host path.
const CHANGES_IN_GUEST: &str = "/var/tmp/fleetbox-share/changes";
const MOUNT_TIMEOUT: Duration = Duration::from_mins(5);
const REPORT_BYTES_MAX: u64 = 64 * 1024;

/// The symbolic links that the guest has read, and whose targets exist on the host but not in the guest.
type UnsharedLinks = Arc<Mutex<BTreeSet<PathBuf>>>;

/// The result of an attempt to share.
pub(crate) enum Sharing {
    Mounted(Box<Share>),
    /// This host or guest cannot share files, for the given reason.
    Impossible(String),
    /// A fake guest runs its commands on this host.
    Unnecessary,
}

/// Host files that are mounted in a guest, for as long as this exists.
pub(crate) struct Share {
    /// The words of the guest's report, after `ready`.
    remarks: Vec<String>,
    /// Ends with the reason why the guest can no longer read the files.
    server: JoinHandle<io::Error>,
    unshared_links: UnsharedLinks,
    _relay: Child,
}

impl Share {
    pub(crate) async fn mount(vm: &Vm, plan: &SharePlan) -> Result<Sharing> {
        let Some(mut command) = file_relay(vm) else { return Ok(Sharing::Unnecessary) };
        if !cfg!(target_os = "linux") {
            return Ok(Sharing::Impossible("only a Linux host can share files".to_owned()));
        }
        let mut relay = command.stdin(Stdio::Piped).spawn().await?;
        let (Some(mut replies), Some(requests), Some(messages)) =
            (relay.stdin.take(), relay.stdout.take(), relay.stderr.take())
        else {
            unreachable!("all three streams are piped");
        };
        replies.write_all(&plan.encode(&vm.info().await?)).await?;
        let unshared_links = UnsharedLinks::default();
        let server = tokio::spawn(relay::serve(
            requests,
            replies,
            plan.scope.clone(),
            unshared_links.clone(),
        ));

        let late = |_| cannot_mount(&format!("the guest took longer than {MOUNT_TIMEOUT:?}"));
        let report =
            tokio::time::timeout(MOUNT_TIMEOUT, read_report(messages)).await.map_err(late)??;
        let words: Vec<_> = report.split(' ').skip(1).map(str::to_owned).collect();
        if report.starts_with("unsupported") {
            let options = words.iter().map(|name| format!("CONFIG_{}_FS", name.to_uppercase()));
            let options = options.collect::<Vec<_>>().join(" and ");
            return Ok(Sharing::Impossible(format!("the guest's kernel lacks {options:.200}")));
        }
        let share = Self { remarks: words, server, unshared_links, _relay: relay };
        share.warn_about_surprises(plan);
        Ok(Sharing::Mounted(Box::new(share)))
    }

    fn has_remark(&self, remark: &str) -> bool {
        self.remarks.iter().any(|it| it == remark)
    }

    fn warn_about_surprises(&self, plan: &SharePlan) {
        if self.has_remark("own-files") {
            report::warning(
                "the guest already has files at a shared path; they hide the host's files of the same name",
            );
        }
        if let Some(glibc) = plan.glibc.as_ref().filter(|_| self.has_remark("c-library")) {
            report::warning(&format!(
                "the program runs with the host's C library, because the guest's is older than glibc {}",
                glibc.version
            ));
        }
    }

    /// Whether the program must start in the mount namespace that has the host's root or C library.
    pub(crate) fn has_namespace(&self) -> bool {
        self.has_remark("namespace")
    }

    /// The path by which to run the plan's program. That is its own, unless the guest has something else there.
    pub(crate) fn path_of_program(&self, program: &Path) -> io::Result<PathBuf> {
        if !self.has_remark("program-taken") {
            return Ok(program.to_owned());
        }
        Ok(path_below(HOST_IN_GUEST, &program.canonicalize()?))
    }

    /// The guest directory that holds only what the guest has written to this shared directory.
    pub(crate) fn changes_to(shared: &Path) -> PathBuf {
        path_below(CHANGES_IN_GUEST, shared)
    }

    /// Returns the guest path from which to collect `path`, or `None` if it is shared and unchanged. This deletes the
    /// overlay's records of deletions there, so call it only after the program has exited.
    pub(crate) async fn changed_path(vm: &Vm, path: &Path) -> Result<Option<String>> {
        let found = root_script(vm, CHANGED_PATH).arg(path).run().await?.stdout_text();
        Ok(Some(found).filter(|found| !found.is_empty()))
    }

    /// Call this when the program has exited. Fails if the program may have missed files.
    pub(crate) async fn check_intact(&mut self) -> Result<()> {
        for link in self.unshared_links.lock().iter().flat_map(|links| links.iter()) {
            let target = link.canonicalize().unwrap_or_default();
            report::warning(&format!(
                "the link {} leads to {}, which the guest cannot see; add it with --share",
                link.display(),
                target.display()
            ));
        }
        if !self.server.is_finished() {
            return Ok(());
        }
        let cause = (&mut self.server).await.unwrap_or_else(io::Error::other);
        let message = format!("the guest lost the host's files while the program ran: {cause}");
        let hint = "if the program kills other processes, such as fleetbox-files, use --copy";
        Err(new_error(ErrorKind::ConnectionLost, message, Some(hint)))
    }
}

fn path_below(dir: &str, path: &Path) -> PathBuf {
    Path::new(dir).join(path.strip_prefix("/").unwrap_or(path))
}

/// Returns the guest's line that begins with `ready` or `unsupported`. Anything else that it prints explains a failure.
async fn read_report(messages: ChildOutput) -> Result<String> {
    let mut lines = BufReader::new(messages.take(REPORT_BYTES_MAX)).split(b'\n');
    let mut last = "its helper has exited".to_owned();
    while let Some(line) = lines.next_segment().await? {
        last = harmless(&line);
        if last.starts_with("ready") || last.starts_with("unsupported") {
            return Ok(last);
        }
        if let Some(cause) = last.strip_prefix("failed ") {
            return Err(cannot_mount(cause));
        }
    }
    Err(cannot_mount(&last))
}

fn cannot_mount(cause: &str) -> Error {
    let message = format!("cannot mount the host's files in the guest: {cause:.500}");
    let hint = "`fleetbox runner --copy` works without these mounts";
    new_error(ErrorKind::CommandFailed, message, Some(hint))
}

/// `fuser` speaks the FUSE dialect of the system that it is built for, which must be the guest's.
#[cfg(not(target_os = "linux"))]
mod relay {
    pub(super) fn serve(
        _: fleetbox::ChildOutput,
        _: fleetbox::ChildStdin,
        _: super::scope::Scope,
        _: super::UnsharedLinks,
    ) -> impl Future<Output = std::io::Error> {
        std::future::ready(std::io::ErrorKind::Unsupported.into())
    }
}
