//! The warden is the parent of the holder, the process that runs a cluster's VMs and network. It starts the holder,
//! waits for it to exit, and removes what it left behind, so that even a holder that is killed with SIGKILL leaks
//! nothing. The warden runs no VMs itself.
//!
//! With namespaces, the warden forks the holder as PID 1 of a PID namespace, and the kernel kills the holder's
//! processes when it dies. Without them, the holder leads a process group, which the warden kills. In that case the
//! warden re-executes the program instead of just forking, because some systems allow little but exec after a fork.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use rustix::process::Pid;

use super::{cleanup, malformed_request_error, parse_envelope, privileges};
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::control::message::{Envelope, Request};
use crate::model::machine::NetworkKind;
use crate::store::paths::ClusterPaths;
use crate::sys::fd;
use crate::sys::process::{self, Forked, StepError};
use crate::sys::reexec::{self, Role};
use crate::sys::system::{self, namespace};

/// A generous limit for the `Open` request, which is a few hundred bytes long.
const OPEN_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// The settings of a holder, taken from the `Open` request that is the first message on the control connection.
pub(super) struct HolderConfig {
    pub dir: ClusterPaths,
    pub network: NetworkKind,
    /// Tags the interfaces that the holder adds to the host's network, so that the warden can find and remove them.
    pub label: String,
    /// When this process began to read the request, for timings in the log.
    pub started: Instant,
    /// The caller's connection, if a warden attached it to the request.
    caller: Option<UnixStream>,
}

impl HolderConfig {
    /// Reads the `Open` request. The caller sends nothing else until it gets the reply, so no later message can be
    /// consumed by accident.
    pub(super) fn read(control: &UnixStream) -> Result<Self> {
        let started = Instant::now();
        let (line, caller) = read_line(control).map_err(|e| {
            Error::new(ErrorKind::HolderUnavailable, "cannot read the first request").source(e)
        })?;
        let message = json::from_slice(&line).map_err(malformed_request_error)?;
        match parse_envelope(&message)?.request {
            Request::Open { dir, network } => {
                let dir = ClusterPaths::at(dir);
                // The pid keeps a slow warden from removing the interfaces of the cluster's next holder.
                let label = format!("{}{}", dir.link_label(), std::process::id());
                Ok(Self { dir, network, label, started, caller })
            }
            other => Err(Error::new(
                ErrorKind::Internal,
                format!("a holder cannot begin with the request {other:?}"),
            )),
        }
    }
}

/// Reads one line, and the socket that was attached to it, if any.
fn read_line(control: &UnixStream) -> io::Result<(Vec<u8>, Option<UnixStream>)> {
    control.set_read_timeout(Some(timeouts::HOLDER_REQUEST))?;
    let mut line = Vec::new();
    let mut passed = None;
    while line.last() != Some(&b'\n') {
        let mut chunk = [0; 4096];
        let (length, fd) = fd::receive(control.as_fd(), &mut chunk)?;
        if length == 0 || line.len() > OPEN_REQUEST_BYTES_MAX {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        line.extend_from_slice(&chunk[..length]);
        passed = passed.or(fd);
    }
    control.set_read_timeout(None)?;
    Ok((line, passed.map(UnixStream::from)))
}

/// Which of the two processes this is, once the holder has been started.
pub(super) enum StartOutcome {
    Warden(Warden),
    /// The second field is the caller's connection, if the warden passed it on. After a fork it is `None`, because the
    /// inherited control connection already leads to the caller.
    Holder(HolderConfig, Option<UnixStream>),
}

/// Starts the holder. If it does so by forking, it returns in both processes.
pub(super) fn start_holder(config: HolderConfig, control: &UnixStream) -> Result<StartOutcome> {
    // Namespaces are used wherever they work, since the kernel then kills a dead holder's VMMs without the warden's
    // help. The userspace switch can do without them. The kernel network cannot, so it goes on to fail below with an
    // error that explains the fix.
    if config.network == NetworkKind::Switch && !namespace::is_usable() {
        let holder = spawn_holder_process(&config, control).map_err(holder_start_error)?;
        return Ok(StartOutcome::Warden(Warden { config, holder, holder_leads_group: true }));
    }

    namespace::enter().map_err(|e| namespace_error(&e))?;
    Ok(match process::fork().map_err(holder_start_error)? {
        Forked::Parent(holder) => {
            StartOutcome::Warden(Warden { config, holder, holder_leads_group: false })
        }
        Forked::Child => StartOutcome::Holder(config, None),
    })
}

fn holder_start_error(source: io::Error) -> Error {
    Error::new(ErrorKind::HostUnsupported, "cannot start the holder process").source(source)
}

/// Re-executes this program as the holder, and sends it the `Open` request with the caller's connection attached.
fn spawn_holder_process(config: &HolderConfig, control: &UnixStream) -> io::Result<Pid> {
    let name = config.dir.dir().file_name().unwrap_or_default().to_string_lossy();
    let title = format!("fleetbox-holder {name}");
    let log = io::stderr().as_fd().try_clone_to_owned()?;
    let executable = system::process::own_executable();
    let (child, socket) = reexec::spawn(&executable, Role::Holder, &title, log)?;

    let request = Request::Open { dir: config.dir.dir().to_owned(), network: config.network };
    let mut line = json::to_vec(&Envelope::new(request))?;
    line.push(b'\n');
    let sent = fd::send(socket.as_fd(), &line, Some(control.as_fd()))?;
    if sent < line.len() {
        return Err(io::ErrorKind::WriteZero.into());
    }

    // Keep our end open until the holder closes its own, which it does once it has the caller's connection. The holder
    // sets timeouts on this socket, and macOS refuses to set any option on a socket whose peer is gone. Errors are
    // ignored, because the caller reports a holder that is late or dead.
    if socket.set_read_timeout(Some(timeouts::HOLDER_REQUEST)).is_ok() {
        drop(io::copy(&mut &socket, &mut io::sink()));
    }
    Ok(Pid::from_child(&child))
}

/// The other side of [`spawn_holder_process`]: takes the caller's connection that the warden sent.
pub(super) fn become_holder(mut config: HolderConfig) -> Result<StartOutcome> {
    match config.caller.take() {
        Some(caller) => Ok(StartOutcome::Holder(config, Some(caller))),
        None => Err(Error::new(
            ErrorKind::Internal,
            "the warden did not pass a connection to the holder",
        )),
    }
}

/// A warden whose holder has been started.
pub(super) struct Warden {
    config: HolderConfig,
    holder: Pid,
    /// Whether the holder leads a process group that the warden must kill, because it has no PID namespace.
    holder_leads_group: bool,
}

impl Warden {
    /// Waits until the holder exits or dies, and then cleans up.
    pub(super) fn wait(self) {
        // Carry on after a failure. If the warden then cannot remove something, the next command will.
        drop(privileges::limit_warden());
        if self.holder_leads_group {
            process::await_group_leader(self.holder);
        } else {
            process::await_child(self.holder);
        }
        cleanup::after_holder_exit(&self.config.dir, &self.config.label);
    }
}

/// Explains why the kernel or a security policy refused the namespaces (`user_namespaces(7)`), and how to allow them.
fn namespace_error(failed: &StepError) -> Error {
    let error = Error::new(ErrorKind::HostUnsupported, format!("cannot {}", failed.step));
    match failed.source.raw_os_error() {
        // Here ENOSPC means that a namespace limit was reached. Its usual message, about a full disk, would mislead.
        Some(libc::ENOSPC) if let Some(limit) = failed.limit => {
            return error
                .hint(format!("raise the limit: `sudo sysctl {limit}=15000`"))
                .source(io::Error::other(format!("the limit {limit} has been reached")));
        }
        Some(libc::EPERM | libc::EACCES) => error.hint(
            "allow user namespaces: on Ubuntu 24.04 and later `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`, \
             on older Debian `sudo sysctl kernel.unprivileged_userns_clone=1`, in Docker `--security-opt seccomp=unconfined`; or run as root",
        ),
        Some(libc::EINVAL | libc::ENOSYS) => {
            error.hint("use a kernel with user, pid and network namespaces, or run as root")
        }
        _ => error.hint("run `fleetbox doctor` to see what this host lacks"),
    }
    .source(io::Error::from(failed.source.kind()))
    .detail(failed.source.to_string())
}
