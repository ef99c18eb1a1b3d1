//! Makes host files visible in a guest, for `fleetbox runner`, and for `fleetbox run` with `--share` or `--host-root`.
//!
//! The guest reads the files on demand, through FUSE. It writes only to an overlay file system of its own, so the
//! host's files never change.
//!
//! 1. `places.rs` finds the directories that a program needs, and the caller lists them in a [`SharePlan`] (`plan.rs`).
//! 2. [`Share::mount`] starts `guest/share/main.py`, which mounts a FUSE file system and an overlay on each directory.
//! 3. That program sends the guest kernel's FUSE requests to its standard output. `relay.rs` hands them to `server.rs`,
//!    which answers from `tree.rs`. The *scope* (`scope.rs`) limits which paths the guest can see.
//! 4. `launch.rs` starts the user's program, with the variables that `variables.rs` has chosen.
//!
//! Sharing thus needs nothing but one long-running guest command, and works with every VMM, in forks and on remote
//! hosts. By contrast, virtiofs needs shared memory, which rules out forks, Debian's cloud kernel lacks 9p, and NFS
//! needs a port that a test's firewall may block.

#[cfg(all(test, target_os = "linux"))]
mod fuzz;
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

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetbox::__private::{CHANGED_PATH, file_relay, new_error, root_script};
use fleetbox::{Child, ChildOutput, Error, ErrorKind, Result, Stdio, Vm, harmless};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinHandle;

pub(crate) use self::plan::{HostGlibc, SharePlan, user_mounts};
use self::scope::UnsharedLinks;
use crate::report;

/// The guest's FUSE mount. Everything in the scope appears here, read-only, with its host path appended.
const HOST_IN_GUEST: &str = "/run/fleetbox-share/host";
/// The upper directories of the guest's overlays, which hold what it has written. The host path is appended.
const CHANGES_IN_GUEST: &str = "/var/tmp/fleetbox-share/changes";
const MOUNT_TIMEOUT: Duration = Duration::from_mins(5);
const REPORT_BYTES_MAX: u64 = 64 * 1024;

/// The result of an attempt to share.
pub(crate) enum Sharing {
    Mounted(Box<Share>),
    /// This host or guest cannot share files, for the given reason.
    Impossible(String),
    /// The fake backend, which fleetbox's own tests use, runs guest commands on this host, where they see its files
    /// anyway.
    Unnecessary,
}

/// Host files that are mounted in a guest. They stay available for as long as this value exists.
pub(crate) struct Share {
    /// The words after `ready` in the guest's report, which say what it found and did. `own-files`: it already had
    /// files at a shared path. `c-library`: it uses the host's glibc. `namespace`: it has made a mount namespace for
    /// the program. `program-taken`: it has something else at the program's path.
    remarks: Vec<String>,
    /// The task that serves the files. If it ends, its result says why the guest can no longer read them.
    server: JoinHandle<io::Error>,
    unshared_links: UnsharedLinks,
    /// The guest program that relays the FUSE messages.
    _relay: Child,
}

impl Share {
    /// Starts the file server and the guest's relay, and waits until the guest has mounted the files.
    pub(crate) async fn mount(vm: &Vm, plan: &SharePlan) -> Result<Sharing> {
        let Some(mut command) = file_relay(vm) else { return Ok(Sharing::Unnecessary) };
        if !cfg!(target_os = "linux") {
            return Ok(Sharing::Impossible("only a Linux host can share files".to_owned()));
        }
        // The guest's relay is `main.py`, and the module `relay` is its counterpart on the host. The program reads the
        // plan from its standard input, and then the FUSE replies. It writes the FUSE requests to its standard output,
        // and a one-line report on its mounts to its standard error.
        let mut relay = command.stdin(Stdio::Piped).spawn().await?;
        let (Some(mut replies), Some(requests), Some(messages)) =
            (relay.stdin.take(), relay.stdout.take(), relay.stderr.take())
        else {
            unreachable!("all three streams are piped");
        };
        replies.write_all(&plan.encode(&vm.info().await?)).await?;
        // Mounting an overlay already reads from the host, so the server must run before the report can arrive.
        let unshared_links = UnsharedLinks::default();
        let server = tokio::spawn(relay::serve(
            requests,
            replies,
            plan.scope.clone(),
            unshared_links.clone(),
        ));

        let Ok(report) = tokio::time::timeout(MOUNT_TIMEOUT, read_report(messages)).await else {
            return Err(cannot_mount(&format!("the guest took longer than {MOUNT_TIMEOUT:?}")));
        };
        let report = report?;
        let words: Vec<_> = report.split(' ').skip(1).map(str::to_owned).collect();
        if report.starts_with("unsupported") {
            // In this case, the words name the missing file systems.
            let options = words.iter().map(|name| format!("CONFIG_{}_FS", name.to_uppercase()));
            let options = options.collect::<Vec<_>>().join(" and ");
            return Ok(Sharing::Impossible(format!("the guest's kernel lacks {options:.200}")));
        }

        let share = Self { remarks: words, server, unshared_links, _relay: relay };
        share.warn_about_surprises(plan);
        Ok(Sharing::Mounted(Box::new(share)))
    }

    fn has_remark(&self, remark: &str) -> bool {
        self.remarks.iter().any(|reported| reported == remark)
    }

    fn warn_about_surprises(&self, plan: &SharePlan) {
        if self.has_remark("own-files") {
            report::warning(
                "the guest already has files at a shared path; they hide the host's files of the same name",
            );
        }
        if self.has_remark("c-library")
            && let Some(glibc) = &plan.glibc
        {
            report::warning(&format!(
                "the program runs with the host's C library, because the guest's is older than glibc {}",
                glibc.version
            ));
        }
    }

    /// Whether the guest has made a separate mount namespace with the host's root or C library. The program must then
    /// start in that namespace.
    pub(crate) fn has_namespace(&self) -> bool {
        self.has_remark("namespace")
    }

    /// The guest path by which to run the program. That is its host path, unless the guest has something else there.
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

    /// Returns the guest path that holds what the guest has written to `path`, or `None` if `path` is shared and
    /// unchanged. This deletes the overlay's records of deleted files there, so call it only after the program has
    /// exited.
    pub(crate) async fn changed_path(vm: &Vm, path: &Path) -> Result<Option<String>> {
        let found = root_script(vm, CHANGED_PATH).arg(path).run().await?.stdout_text();
        Ok(if found.is_empty() { None } else { Some(found) })
    }

    /// Checks whether the program may have missed files. Call this after it has exited.
    ///
    /// A link that leads out of the shared directories causes a warning. A file server that has ended is an error.
    pub(crate) async fn check_intact(&mut self) -> Result<()> {
        if let Ok(links) = self.unshared_links.lock() {
            for link in links.iter() {
                let target = link.canonicalize().unwrap_or_default();
                report::warning(&format!(
                    "the link {} leads to {}, which the guest cannot see; add it with --share",
                    link.display(),
                    target.display()
                ));
            }
        }

        // The server normally runs until this process exits.
        if !self.server.is_finished() {
            return Ok(());
        }
        let cause = (&mut self.server).await.unwrap_or_else(io::Error::other);
        let message = format!("the guest lost the host's files while the program ran: {cause}");
        let hint = "if the program kills other processes, such as fleetbox-files, use --copy";
        Err(new_error(ErrorKind::ConnectionLost, message, Some(hint)))
    }
}

/// Appends an absolute path to `dir`. `Path::join` alone would replace `dir` with it.
fn path_below(dir: &str, path: &Path) -> PathBuf {
    Path::new(dir).join(path.strip_prefix("/").unwrap_or(path))
}

/// Reads the relay's standard error up to its report, which is a line that begins with `ready` or `unsupported`. If
/// there is no report, the last line explains the failure.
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

/// A stub for other hosts. `fuser` implements the FUSE protocol of the system that it is built for, and guests run
/// Linux.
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
