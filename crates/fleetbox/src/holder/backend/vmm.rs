//! Spawns and supervises a VMM process, and turns its failures into errors with useful hints.
//!
//! All real backends share this code. It never sends the VMM a request: each backend speaks its own protocol, and only
//! passes on the few `VmEvent`s that the supervising task, `reap`, needs.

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

/// How long a VMM may take to exit after one of its device servers (swtpm or virtiofsd) has exited successfully.
const EXIT_AFTER_SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of the VMM's log an error shows.
const LOG_TAIL_BYTES: u64 = 2048;
/// With less free space than this, a failed save is blamed on a full disk. A VMM that finds no space for its memory
/// file is killed, and cannot report the cause itself.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// What glibc's loader, a wrapper script's shell and QEMU print if a file of the VMM's installation is missing.
const MISSING_FILE_MESSAGES: [&str; 4] =
    [MISSING_LIBRARY, ": exec: ", "could not load PC BIOS", "failed to find romfile"];
const MISSING_LIBRARY: &str = "error while loading shared libraries";
const SANDBOX_HINT: &str = "the sandbox exposes only /usr and the VMM's installation prefix; list any other \
    directories that the program needs in FLEETBOX_MONITOR_FILES, separated by colons";
const DOCTOR_HINT: &str = "run `fleetbox doctor` to check the VMM and its dependencies";

/// A handle on a running VMM. Dropping it kills the process.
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

/// Where a backend reports these events. It must drop the sender when its connection to the VMM closes.
pub(super) type VmEvents = mpsc::UnboundedSender<VmEvent>;

impl Vmm {
    /// Spawns the plan's VMM and its *device servers*, the processes that implement a TPM or a shared directory. The
    /// VMM's log begins with its command line.
    ///
    /// The sandbox exposes only the plan's files, and `memory_file` if the guest's memory is in a file. The VMM
    /// inherits each descriptor in `fds` under the number that is paired with it.
    pub(super) fn spawn(
        plan: &BootPlan,
        arguments: &[String],
        memory_file: Option<&Path>,
        fds: Vec<(OwnedFd, RawFd)>,
    ) -> io::Result<(Self, VmEvents)> {
        Self::spawn_with_env(plan, arguments, None, memory_file, fds)
    }

    /// Like [`Vmm::spawn`], but can also set one environment variable.
    pub(super) fn spawn_with_env(
        plan: &BootPlan,
        arguments: &[String],
        variable: Option<(&str, String)>,
        memory_file: Option<&Path>,
        mut fds: Vec<(OwnedFd, RawFd)>,
    ) -> io::Result<(Self, VmEvents)> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
        let log = nofollow::open_file(&plan.vmm_log, flags)?;
        writeln!(&log, "{} {}", plan.program.display(), arguments.join(" "))?;
        let servers = server::start_all(plan, &log, &mut fds)?;

        // A VMM looks for its libraries and firmware next to its real file, not next to a symlink.
        let program = plan.program.canonicalize()?;
        #[expect(clippy::disallowed_methods, reason = "a backend starts its VMM")]
        let mut command = std::process::Command::new(&program);
        // Standard error only takes a detour through the holder (the process that runs a cluster's VMs) if there is
        // something to filter out.
        let noise = noise::patterns(plan.backend, memory_file.is_some());
        let stderr = if noise.is_empty() { log.try_clone()?.into() } else { Stdio::piped() };
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(stderr);
        // The holder's environment comes from the caller, and a VMM needs none of it.
        command.env_clear().envs(variable);
        fd::inherit(&mut command, fds);

        // An overlay's header refers to the layer below by its bare file name, and cloud-hypervisor resolves that name
        // in its working directory. For a durable disk, which the holder opens and serves itself, the VMM has no such
        // name to resolve.
        let directory = match plan.disk.parent() {
            Some(dir) if !plan.layers.is_empty() && !plan.durable => dir,
            _ => Path::new("/"),
        };
        super::confine::for_vmm(plan, &program, directory, memory_file)?.apply(&mut command);
        let mut child = Command::from(command).kill_on_drop(true).spawn()?;

        let stderr = child.stderr.take();
        let log_filter = stderr.map(|stderr| task::spawn(noise::copy_filtered(noise, stderr, log)));
        let (kill, kill_requests) = mpsc::channel(1);
        let (ended_sender, ended) = watch::channel(None);
        let (resets_sender, resets) = watch::channel(0);
        let (events_sender, events) = mpsc::unbounded_channel();
        task::spawn(reap(
            child,
            log_filter,
            servers,
            kill_requests,
            events,
            ended_sender,
            resets_sender,
        ));
        Ok((Self { kill, ended, resets }, events_sender))
    }

    /// Kills the VMM and waits until it has exited.
    pub(super) async fn kill(&self) {
        // The channel is full if a kill was already requested, and closed if the VMM is gone.
        let _ = self.kill.try_send(());
        self.wait().await;
    }

    /// Kills a VMM that failed to start or restore its VM, and returns the error to report.
    pub(super) async fn abort_start(
        &self,
        plan: &BootPlan,
        action: &str,
        source: io::Error,
    ) -> Error {
        // This must come first, because the kill below would replace the reason for the VMM's end.
        let external_kill = exit::killed(&plan.vm, self.ended()).await;
        self.kill().await;
        match external_kill {
            Some(error) => error.detail(log_tail(&plan.vmm_log)),
            None => start_error(plan, action, source),
        }
    }

    /// [`Vmm::kill`] with the signature of [`BackendVm::kill`](super::BackendVm::kill).
    pub(super) fn kill_boxed(&self) -> VmFuture<'_, ()> {
        Box::pin(async {
            self.kill().await;
            Ok(())
        })
    }

    /// Waits until the VMM has exited.
    pub(super) async fn wait(&self) {
        drop(self.ended.clone().wait_for(Option::is_some).await);
    }

    pub(super) fn ended(&self) -> EndWatch {
        self.ended.clone()
    }

    pub(super) fn resets(&self) -> watch::Receiver<u32> {
        self.resets.clone()
    }

    /// Converts the result of a request to the VMM. As `BackendVm` promises, every request succeeds once the VM has
    /// ended.
    pub(super) fn request_result(
        &self,
        vmm_name: &str,
        request: &str,
        result: io::Result<()>,
    ) -> Result<()> {
        let Err(source) = result else { return Ok(()) };
        if self.ended.borrow().is_some() {
            return Ok(());
        }

        let timed_out = source.kind() == io::ErrorKind::TimedOut;
        let message = format!("{vmm_name} failed to execute {request}");
        let error = Error::new(ErrorKind::HolderDied, message).source(source);
        let hint = "the VMM is not responding; stop it with `fleetbox down`, which kills it after a grace period";
        Err(if timed_out { error.hint(hint) } else { error })
    }
}

/// Supervises the VMM until it exits, cleans up, and then publishes the reason in `ended`.
///
/// The VMM is killed on request, when its [`Vmm`] is dropped, or when one of its device servers fails, because the
/// guest would then hang silently. `log_filter` is the task that copies its standard error to the log, if there is one.
async fn reap(
    mut child: Child,
    log_filter: Option<JoinHandle<()>>,
    mut servers: Vec<DeviceServer>,
    mut kill_requests: mpsc::Receiver<()>,
    mut events: mpsc::UnboundedReceiver<VmEvent>,
    ended: watch::Sender<Option<String>>,
    resets: watch::Sender<u32>,
) {
    // Set once this task has killed the VMM.
    let mut kill_reason: Option<String> = None;
    let mut guest_shut_down = false;
    // An exit status does not show who sent a SIGKILL. A rise in this host-wide count points to the OOM killer.
    let oom_kills_before = memory::out_of_memory_kills();
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            // This also fires when the `Vmm` is dropped, which closes the channel.
            _ = kill_requests.recv(), if kill_reason.is_none() => {
                kill_reason = Some("it was cut off".to_owned());
                // This only fails if the child is already gone, which `wait` reports.
                drop(child.start_kill());
            }
            Some(failure) = first_server_failure(&mut servers), if kill_reason.is_none() => {
                kill_reason = Some(failure);
                drop(child.start_kill());
            }
            Some(event) = events.recv() => match event {
                VmEvent::GuestShutdown => guest_shut_down = true,
                VmEvent::Reset => resets.send_modify(|resets| *resets += 1),
            },
        }
    };

    for server in &mut servers {
        // This only fails if the server is already gone.
        drop(server.child.kill().await);
    }
    if let Some(log_filter) = log_filter {
        // Let the last lines reach the log. The wait is bounded, because a child of the VMM may keep the pipe open.
        drop(tokio::time::timeout(timeouts::VMM_EXIT_NOTICE, log_filter).await);
    }
    // The exit can be noticed before the backend has read the VMM's last messages, and only those distinguish a
    // guest's shutdown from a SIGTERM. So keep listening until the backend drops its sender.
    while !guest_shut_down && let Some(event) = events.recv().await {
        guest_shut_down = event == VmEvent::GuestShutdown;
    }

    let memory_ran_out = memory::out_of_memory_kills() > oom_kills_before;
    let reason =
        kill_reason.unwrap_or_else(|| exit::describe(status, guest_shut_down, memory_ran_out));
    ended.send_replace(Some(reason));
}

/// Waits until a device server fails, and describes the failure. Returns `None` if there are no servers.
async fn first_server_failure(servers: &mut [DeviceServer]) -> Option<String> {
    let mut exits = FuturesUnordered::new();
    for DeviceServer { name, child } in servers {
        exits.push(async move { (name, child.wait().await) });
    }

    let (name, status) = exits.next().await?;
    let failure = match status {
        Ok(status) if status.success() => {
            // A server exits successfully when its VMM shuts down, but swtpm also does so on SIGTERM. In the first case
            // the VMM exits during this sleep, and the caller drops this future.
            tokio::time::sleep(EXIT_AFTER_SERVER_TIMEOUT).await;
            format!("its {name} was asked to quit")
        }
        Ok(status) => format!("its {name} ended with {status}"),
        Err(e) => format!("its {name} was lost: {e}"),
    };
    Some(failure)
}

/// Waits until no other VMM holds a lock on the disk. A VMM whose holder was killed takes a moment to exit.
///
/// If the lock persists, this still succeeds after a timeout, and leaves it to the new VMM to report the conflict.
pub(super) async fn wait_for_disk_unlock(disk: &Path) -> io::Result<()> {
    let file = nofollow::open_file(disk, OFlags::RDWR)?;
    let began = Instant::now();
    let mut backoff = timeouts::DISK_LOCK_POLL;
    // An error counts as unlocked: some file systems have no locks, and VMMs then run without them.
    while fd::is_locked(&file).unwrap_or(false) && began.elapsed() < timeouts::VMM_EXIT {
        backoff.pause().await;
    }
    Ok(())
}

/// Builds the error "cannot ACTION PROGRAM" for a failed start. The end of the VMM's log determines the kind and the
/// hint, and is attached.
pub(super) fn start_error(plan: &BootPlan, action: &str, source: io::Error) -> Error {
    let log = log_tail(&plan.vmm_log);
    // QEMU and cloud-hypervisor both lock their disks (fcntl(2), open file description locks).
    let is_disk_locked =
        log.contains("\"write\" lock") || log.to_ascii_lowercase().contains("disklock");
    let (kind, hint) = if is_disk_locked {
        (ErrorKind::Conflict, "another VMM is using the VM's disk: stop it first")
    } else if MISSING_FILE_MESSAGES.iter().any(|message| log.contains(message)) {
        (ErrorKind::MonitorUnusable, SANDBOX_HINT)
    } else {
        (ErrorKind::BootFailed, DOCTOR_HINT)
    };
    let program = failed_program(plan, &source, &log);
    program_error(plan, &program, kind, action, source).detail(log).hint(hint)
}

/// Builds the error for a VMM or device server that could not even be spawned.
pub(super) fn spawn_error(plan: &BootPlan, source: io::Error) -> Error {
    let program = failed_program(plan, &source, "");
    let error = |kind, source| program_error(plan, &program, kind, "run", source);
    match source.kind() {
        // The host lacks something that a device needs. This is the only kind that lets a test be skipped. In the other
        // cases the VMM is installed but unusable.
        io::ErrorKind::Unsupported => {
            error(ErrorKind::BackendUnavailable, source).hint(DOCTOR_HINT)
        }
        // execve(2) also reports ENOENT for a program whose interpreter is missing.
        io::ErrorKind::NotFound if program.exists() => {
            let cause = "its loader or interpreter is missing, or outside its sandbox";
            error(ErrorKind::MonitorUnusable, io::Error::other(cause)).hint(SANDBOX_HINT)
        }
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => {
            error(ErrorKind::MonitorUnusable, source).hint(DOCTOR_HINT)
        }
        _ => start_error(plan, "run", source),
    }
}

/// The program to blame in an error: a device server that could not run, or else the VMM.
fn failed_program(plan: &BootPlan, source: &io::Error, log: &str) -> PathBuf {
    if let Some(inner) = source.get_ref()
        && let Some(server) = inner.downcast_ref::<ServerSpawnError>()
    {
        return server.program.clone();
    }

    // A server that lacks a shared library is spawned successfully. Its loader then complains in the VMM's log.
    let swtpm = plan.tpm.as_ref().map(|tpm| &tpm.swtpm);
    for server in swtpm.into_iter().chain([&plan.virtiofsd]) {
        if let Ok(server) = server.canonicalize()
            && log.contains(&format!("{}: {MISSING_LIBRARY}", server.display()))
        {
            return server;
        }
    }
    plan.program.clone()
}

fn program_error(
    plan: &BootPlan,
    program: &Path,
    kind: ErrorKind,
    action: &str,
    source: io::Error,
) -> Error {
    let message = format!("cannot {action} {}", program.display());
    Error::new(kind, message).vm(plan.vm.as_str()).source(source)
}

/// Builds the error for a failure to save `subject`, which is "VM" or "disk", to `target`.
pub(super) fn save_error(vm: &Name, subject: &str, target: &Path, source: io::Error) -> Error {
    let dir = target.parent().unwrap_or(Path::new("/"));
    let (kind, problem, hint) = if source.kind() == io::ErrorKind::InvalidData {
        // cloud-hypervisor has written its state in an unknown format.
        (ErrorKind::Unsupported, "cannot", Some("use cloud-hypervisor 53, or QEMU"))
    } else if is_disk_full(&source) || is_almost_full(dir) {
        let hint = "free some space on the disk that contains the state directory";
        (ErrorKind::NoSpace, "not enough space to", Some(hint))
    } else if source.kind() == io::ErrorKind::Unsupported {
        (ErrorKind::Unsupported, "cannot", Some("use QEMU"))
    } else {
        (ErrorKind::HolderDied, "cannot", None)
    };

    let message = format!("{problem} save the {subject} to {}", target.display());
    let error = Error::new(kind, message).vm(vm.as_str()).source(source);
    match hint {
        Some(hint) => error.hint(hint),
        None => error,
    }
}

/// Whether the error means that a disk is full. An error from a VMM has no kind, only the text from strerror(3).
fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || error.to_string().contains("No space left")
}

/// Whether the directory's file system is known to have less than [`FREE_BYTES_MIN`] left.
fn is_almost_full(dir: &Path) -> bool {
    let Ok(file) = std::fs::File::open(dir) else { return false };
    space::free_bytes_of(file, dir).is_ok_and(|free_bytes| free_bytes < FREE_BYTES_MIN)
}

/// Opens the VM's console file for the VMM to inherit as its standard output.
pub(super) fn console_as_stdout(plan: &BootPlan) -> io::Result<(OwnedFd, RawFd)> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND;
    Ok((nofollow::open_file(&plan.console, flags)?.into(), libc::STDOUT_FILENO))
}

/// The end of a VMM's log, made safe to print. It is empty if the VMM has not written a log.
pub(crate) fn log_tail(path: &Path) -> String {
    match logs::end(path, LOG_TAIL_BYTES) {
        Ok(bytes) => console::harmless(&bytes),
        Err(e) => format!("(no log: {e})"),
    }
}

/// Runs `work`, and fails with `TimedOut` if it takes longer than `limit`.
pub(super) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the VMM")),
    }
}

/// Syncs a file to the host's disk, whether the VMM or this process wrote it.
pub(super) fn sync_file(file: &Path) -> io::Result<()> {
    nofollow::open_file(file, OFlags::RDONLY)?.sync_all()
}

/// Runs blocking I/O on tokio's thread pool.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    task::spawn_blocking(work).await.map_err(io::Error::other)?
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
