//! Owns a VMM's process: its log, its inherited fds, and how it exits. It must not know which VMM it is, and
//! must not talk to it.

use std::io::{self, Write};
use std::os::fd::{OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::fs::OFlags;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::server::{self, DeviceServer, ServerSpawnError};
use super::{BootPlan, exit, noise};
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::base::untrusted::console;
use crate::disk::space;
use crate::holder::backend::contract::{EndWatch, VmFuture};
use crate::model::spec::Name;
use crate::store::logs;
use crate::sys::{fd, memory, nofollow};

/// How long a VMM that ends may outlive the server of one of its devices.
const EXIT_AFTER_SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of the VMM's log an error shows.
const LOG_TAIL_BYTES: u64 = 2048;
/// What glibc's loader, a wrapper's shell and QEMU say of a file of the installation that they do not find.
const MISSING_FILE_MESSAGES: [&str; 4] =
    [MISSING_LIBRARY, ": exec: ", "could not load PC BIOS", "failed to find romfile"];
const MISSING_LIBRARY: &str = "error while loading shared libraries";
const SANDBOX_HINT: &str = "the sandbox exposes only /usr and the VMM's installation prefix; list any other \
    directories that the program needs in FLEETBOX_MONITOR_FILES, separated by colons";
const DOCTOR_HINT: &str = "run `fleetbox doctor` to check the VMM and its dependencies";

/// A running VMM. Dropping it kills the process.
pub(super) struct Vmm {
    kill: mpsc::Sender<()>,
    ended: EndWatch,
    resets: watch::Receiver<u32>,
}

/// An event that the VMM reports about its VM.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum VmEvent {
    /// The VMM is about to exit because the guest shut down by itself.
    GuestShutdown,
    Reset,
}

pub(super) type VmEvents = mpsc::UnboundedSender<VmEvent>;

impl Vmm {
    /// Runs the plan's program, confined to the files that the plan names and to `memory`, the file of the guest's
    /// memory if there is one. The VMM inherits each fd under the number beside it. The log begins with the command
    /// line; the VMM's output follows.
    pub(super) fn spawn(
        plan: &BootPlan,
        arguments: &[String],
        memory: Option<&Path>,
        fds: Vec<(OwnedFd, RawFd)>,
    ) -> io::Result<(Self, VmEvents)> {
        Self::spawn_with_env(plan, arguments, None, memory, fds)
    }

    /// The same, with one environment variable.
    pub(super) fn spawn_with_env(
        plan: &BootPlan,
        arguments: &[String],
        variable: Option<(&str, String)>,
        memory: Option<&Path>,
        mut fds: Vec<(OwnedFd, RawFd)>,
    ) -> io::Result<(Self, VmEvents)> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let log = nofollow::open_file(&plan.vmm_log, flags)?;
        writeln!(&log, "{} {}", plan.program.display(), arguments.join(" "))?;
        let servers = server::start_all(plan, &log, &mut fds)?;
        // A program looks for its libraries and firmware beside its file, not beside a link to it.
        let program = plan.program.canonicalize()?;
        #[expect(clippy::disallowed_methods, reason = "a backend starts its monitor")]
        let mut command = std::process::Command::new(&program);
        let noise = noise::patterns(plan.backend, memory.is_some());
        let errors = if noise.is_empty() { log.try_clone()?.into() } else { Stdio::piped() };
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(errors);
        // The holder has the caller's environment variables, and a VMM needs none of them.
        command.env_clear().envs(variable);
        fd::inherit(&mut command, fds);
        // Disks name their layers without a directory, and cloud-hypervisor opens them in its working directory.
        let directory = match plan.disk.parent() {
            Some(dir) if !plan.layers.is_empty() && !plan.durable => dir,
            _ => Path::new("/"),
        };
        super::confine::for_vmm(plan, &program, directory, memory)?.apply(&mut command);
        let mut child = Command::from(command).kill_on_drop(true).spawn()?;
        let copy = |errors| task::spawn(noise::copy_filtered(noise, errors, log));
        let copy = child.stderr.take().map(copy);
        let (kill, kill_asked) = mpsc::channel(1);
        let (ended_sender, ended) = watch::channel(None);
        let (resets_sender, resets) = watch::channel(0);
        let (events_sender, events) = mpsc::unbounded_channel();
        task::spawn(reap((child, copy), servers, kill_asked, events, ended_sender, resets_sender));
        Ok((Self { kill, ended, resets }, events_sender))
    }

    /// Kills the VMM and waits until it has exited.
    pub(super) async fn kill(&self) {
        // The channel is full or closed if the kill was requested already, or the VMM is gone.
        let _ = self.kill.try_send(());
        self.wait().await;
    }

    /// Ends a VMM that could not `what` its VM, and returns the error.
    pub(super) async fn abort_start(
        &self,
        plan: &BootPlan,
        what: &str,
        source: io::Error,
    ) -> Error {
        let killed = exit::killed(&plan.vm, self.ended()).await;
        self.kill().await;
        killed.map_or_else(
            || start_error(plan, what, source),
            |killed| killed.detail(log_tail(&plan.vmm_log)),
        )
    }

    /// Does the same as [`Vmm::kill`] for [`BackendVm::kill`](super::BackendVm::kill).
    pub(super) fn kill_boxed(&self) -> VmFuture<'_, ()> {
        Box::pin(async {
            self.kill().await;
            Ok(())
        })
    }

    pub(super) async fn wait(&self) {
        drop(self.ended.clone().wait_for(Option::is_some).await);
    }

    pub(super) fn ended(&self) -> EndWatch {
        self.ended.clone()
    }

    pub(super) fn resets(&self) -> watch::Receiver<u32> {
        self.resets.clone()
    }

    /// The outcome of a request to the VMM `name`. After the VM has ended, every request succeeds.
    pub(super) fn request_result(
        &self,
        name: &str,
        request: &str,
        asked: io::Result<()>,
    ) -> Result<()> {
        let Err(e) = asked else { return Ok(()) };
        if self.ended.borrow().is_some() {
            return Ok(());
        }
        let hangs = e.kind() == io::ErrorKind::TimedOut;
        let text = format!("{name} failed to execute {request}");
        let error = Error::new(ErrorKind::HolderDied, text).source(e);
        let hint = "the VMM is not responding; stop it with `fleetbox down`, which kills it after a grace period";
        Err(if hangs { error.hint(hint) } else { error })
    }
}

/// Waits until the child exits. Kills it when asked to, when its [`Vmm`] was dropped, and when one of its servers
/// fails. The servers end with it. `copy` is the task that writes its log, if there is one.
async fn reap(
    (mut child, copy): (Child, Option<JoinHandle<()>>),
    mut servers: Vec<DeviceServer>,
    mut kill_asked: mpsc::Receiver<()>,
    mut events: mpsc::UnboundedReceiver<VmEvent>,
    ended: watch::Sender<Option<String>>,
    resets: watch::Sender<u32>,
) {
    let mut killed = false;
    let mut guest_did_it = false;
    let mut lost = None;
    let kills_before = memory::out_of_memory_kills();
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            _ = kill_asked.recv(), if !killed => {
                killed = true;
                // This fails only if the child is gone already, which `wait` reports.
                drop(child.start_kill());
            }
            Some(why) = first_server_failure(&mut servers), if !killed => {
                (killed, lost) = (true, Some(why));
                drop(child.start_kill());
            }
            Some(event) = events.recv() => match event {
                VmEvent::GuestShutdown => guest_did_it = true,
                VmEvent::Reset => resets.send_modify(|resets| *resets += 1),
            },
        }
    };
    for server in &mut servers {
        // This fails only if the server is gone already.
        drop(server.child.kill().await);
    }
    if let Some(copy) = copy {
        // A child of the VMM may keep the pipe open.
        drop(tokio::time::timeout(timeouts::VMM_EXIT_TOLD, copy).await);
    }
    // The VMM's last messages may still be on their way until their reader reaches the end and drops its sender.
    while !guest_did_it && let Some(event) = events.recv().await {
        guest_did_it = event == VmEvent::GuestShutdown;
    }
    let memory_ran_out = memory::out_of_memory_kills() > kills_before;
    let why = if killed {
        lost.unwrap_or_else(|| "it was cut off".to_owned())
    } else {
        exit::describe(status, guest_did_it, memory_ran_out)
    };
    ended.send_replace(Some(why));
}

/// Waits until a server fails, and says how. A server ends with success when its VMM has no more use for it, but
/// swtpm also does on SIGTERM. So success is a failure if the VMM goes on.
async fn first_server_failure(servers: &mut [DeviceServer]) -> Option<String> {
    let mut ends = FuturesUnordered::new();
    for DeviceServer { name, child } in servers {
        ends.push(async move { (name, child.wait().await) });
    }
    Some(match ends.next().await? {
        (name, Ok(status)) if status.success() => {
            tokio::time::sleep(EXIT_AFTER_SERVER_TIMEOUT).await;
            format!("its {name} was asked to quit")
        }
        (name, Ok(status)) => format!("its {name} ended with {status}"),
        (name, Err(e)) => format!("its {name} was lost: {e}"),
    })
}

/// Waits until no other VMM has locked the VM's disk: a VMM whose holder was killed exits a moment later.
/// If it does not exit, this returns after a while, and the new VMM reports the lock.
pub(super) async fn wait_for_disk_unlock(disk: &Path) -> io::Result<()> {
    let file = nofollow::open_file(disk, OFlags::RDWR)?;
    let began = Instant::now();
    let mut backoff = timeouts::DISK_LOCK_POLL;
    // A file system may have no locks at all, and then VMMs do without them.
    while fd::is_locked(&file).unwrap_or(false) && began.elapsed() < timeouts::VMM_EXIT {
        backoff.pause().await;
    }
    Ok(())
}

/// The error of a VMM that did not start, with the end of its log.
pub(super) fn start_error(plan: &BootPlan, what: &str, source: io::Error) -> Error {
    let said = log_tail(&plan.vmm_log);
    // Both VMMs lock their disks (fcntl(2), open file description locks).
    let taken = said.contains("\"write\" lock") || said.to_ascii_lowercase().contains("disklock");
    let (kind, hint) = if taken {
        (ErrorKind::Conflict, "another VMM is using the VM's disk: stop it first")
    } else if MISSING_FILE_MESSAGES.iter().any(|text| said.contains(text)) {
        (ErrorKind::MonitorUnusable, SANDBOX_HINT)
    } else {
        (ErrorKind::BootFailed, DOCTOR_HINT)
    };
    let program = failed_program(plan, &source, &said);
    program_error(plan, &program, kind, what, source).detail(said).hint(hint)
}

/// The error of a VMM whose process could not be made.
pub(super) fn spawn_error(plan: &BootPlan, source: io::Error) -> Error {
    let program = failed_program(plan, &source, "");
    let error = |kind, source| program_error(plan, &program, kind, "run", source);
    match source.kind() {
        // The host lacks what a device needs. Only this skips a test: the VMM itself is installed.
        io::ErrorKind::Unsupported => {
            error(ErrorKind::BackendUnavailable, source).hint(DOCTOR_HINT)
        }
        io::ErrorKind::NotFound if program.exists() => {
            let why = "its loader or interpreter is missing, or outside its sandbox";
            error(ErrorKind::MonitorUnusable, io::Error::other(why)).hint(SANDBOX_HINT)
        }
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => {
            error(ErrorKind::MonitorUnusable, source).hint(DOCTOR_HINT)
        }
        _ => start_error(plan, "run", source),
    }
}

/// The program to name in an error: a device's server if that could not run, or else the VMM.
fn failed_program(plan: &BootPlan, source: &io::Error, log: &str) -> PathBuf {
    if let Some(server) = source.get_ref().and_then(|it| it.downcast_ref::<ServerSpawnError>()) {
        return server.program.clone();
    }
    // A server that lacks a library does start. Its loader then writes to the VMM's log.
    let servers = plan.tpm.iter().map(|tpm| &tpm.swtpm).chain([&plan.virtiofsd]);
    servers
        .filter_map(|server| server.canonicalize().ok())
        .find(|server| log.contains(&format!("{}: {MISSING_LIBRARY}", server.display())))
        .unwrap_or_else(|| plan.program.clone())
}

fn program_error(
    plan: &BootPlan,
    program: &Path,
    kind: ErrorKind,
    what: &str,
    source: io::Error,
) -> Error {
    let message = format!("cannot {what} {}", program.display());
    Error::new(kind, message).vm(plan.vm.as_str()).source(source)
}

/// The VM's console as the VMM's standard output.
pub(super) fn console_as_stdout(plan: &BootPlan) -> io::Result<(OwnedFd, RawFd)> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
    Ok((nofollow::open_file(&plan.console, flags)?.into(), libc::STDOUT_FILENO))
}

/// The end of a VMM's log; empty if the VMM has not written one.
pub(crate) fn log_tail(path: &Path) -> String {
    match logs::end(path, LOG_TAIL_BYTES) {
        Ok(bytes) => console::harmless(&bytes),
        Err(e) => format!("(no log: {e})"),
    }
}

/// The outcome of `work`, or an error if it takes longer than `limit`.
pub(super) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let late = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the VMM"));
    tokio::time::timeout(limit, work).await.unwrap_or_else(late)
}

/// Syncs a file that the VMM or this process wrote.
pub(super) fn sync_file(file: &Path) -> io::Result<()> {
    nofollow::open_file(file, OFlags::RDONLY)?.sync_all()
}

/// Runs blocking work beside the async runtime.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    task::spawn_blocking(work).await.map_err(io::Error::other)?
}

/// With less free space than this, a failed save is taken for a full disk: a VMM whose memory file finds no space
/// is killed and cannot report why.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// The error of a VM whose state or disk was not saved to `target`.
pub(super) fn save_error(vm: &Name, what: &str, target: &Path, source: io::Error) -> Error {
    let dir = target.parent().unwrap_or(Path::new("/"));
    let has_no_room = || {
        std::fs::File::open(dir).is_ok_and(|open| {
            space::free_bytes_of(open, dir).is_ok_and(|free_bytes| free_bytes < FREE_BYTES_MIN)
        })
    };
    let (kind, problem, hint) = if source.kind() == io::ErrorKind::InvalidData {
        (ErrorKind::Unsupported, "cannot", "use cloud-hypervisor 53, or QEMU")
    } else if is_disk_full(&source) || has_no_room() {
        let hint = "free some space on the disk that contains the state directory";
        (ErrorKind::NoSpace, "not enough space to", hint)
    } else if source.kind() == io::ErrorKind::Unsupported {
        (ErrorKind::Unsupported, "cannot", "use QEMU")
    } else {
        (ErrorKind::HolderDied, "cannot", "")
    };
    let message = format!("{problem} save the {what} to {}", target.display());
    let error = Error::new(kind, message).vm(vm.as_str()).source(source);
    if hint.is_empty() { error } else { error.hint(hint) }
}

/// Whether a disk is full. VMMs tell that only by the text of the error (errno(3)).
fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || error.to_string().contains("No space left")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_disk_is_waited_for_until_its_vmm_is_gone() {
        let disk = tempfile::NamedTempFile::new().unwrap();
        wait_for_disk_unlock(disk.path()).await.unwrap();
        let vmm = disk.reopen().unwrap();
        fd::lock_as_vmm(&vmm);
        let waiting = wait_for_disk_unlock(disk.path());
        tokio::pin!(waiting);
        let soon = tokio::time::timeout(Duration::from_millis(100), &mut waiting).await;
        assert!(soon.is_err(), "the disk is locked");
        drop(vmm);
        waiting.await.unwrap();
        assert!(!fd::is_locked(disk.as_file()).unwrap());
    }

    #[test]
    fn a_full_disk_is_told_by_the_kind_or_by_a_vmm() {
        assert!(is_disk_full(&io::ErrorKind::StorageFull.into()));
        assert!(is_disk_full(&io::Error::other("qemu: write: No space left on device")));
        assert!(!is_disk_full(&io::Error::other("the machine ended")));
    }
}
