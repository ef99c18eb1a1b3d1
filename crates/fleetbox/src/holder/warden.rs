//! Owns the warden: the process that starts a holder, waits for its end, kills what it started and removes what it left on
//! disk. It must not run VMs.
//!
//! With namespaces the warden forks the holder, and the kernel kills the holder's processes. Without them the warden
//! starts the executable a second time, because after a fork some systems allow little but that, and the holder leads a
//! process group that the warden kills.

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

/// The opening message is a few hundred bytes.
const OPEN_REQUEST_BYTES_MAX: usize = 64 * 1024;

/// What the first message asks for.
pub(super) struct HolderConfig {
    pub dir: ClusterPaths,
    pub network: NetworkKind,
    /// By this the warden finds what a dead holder left in the host's network.
    pub label: String,
    pub started: Instant,
    /// The connection to the process that wants the holder, if a warden passed it on.
    caller: Option<UnixStream>,
}

impl HolderConfig {
    /// Reads the opening message. The caller sends nothing else before it has the reply.
    pub(super) fn read(control: &UnixStream) -> Result<Self> {
        let started = Instant::now();
        let (line, caller) = read_line(control).map_err(|e| {
            Error::new(ErrorKind::HolderUnavailable, "cannot read the first request").source(e)
        })?;
        let said = json::from_slice(&line).map_err(malformed_request_error)?;
        match parse_envelope(&said)?.request {
            Request::Open { dir, network } => {
                let dir = ClusterPaths::at(dir);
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

/// Reads a line and the descriptor that came with it.
fn read_line(control: &UnixStream) -> io::Result<(Vec<u8>, Option<UnixStream>)> {
    control.set_read_timeout(Some(timeouts::HOLDER_REQUEST))?;
    let (mut line, mut passed) = (Vec::new(), None);
    while line.last() != Some(&b'\n') {
        let mut part = [0; 4096];
        let (length, fd) = fd::receive(control.as_fd(), &mut part)?;
        if length == 0 || line.len() > OPEN_REQUEST_BYTES_MAX {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        line.extend_from_slice(&part[..length]);
        passed = passed.or(fd);
    }
    control.set_read_timeout(None)?;
    Ok((line, passed.map(UnixStream::from)))
}

/// What this process is after the holder has been started.
pub(super) enum StartOutcome {
    Warden(Warden),
    /// With the caller's connection, if it is not the one that the opening message came by.
    Holder(HolderConfig, Option<UnixStream>),
}

/// Starts the holder. A fork returns in both processes.
pub(super) fn start_holder(config: HolderConfig, control: &UnixStream) -> Result<StartOutcome> {
    // A switch needs no namespace.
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

/// Starts this executable as the holder, and passes the caller's connection on to it.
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
    // The holder closes its end when it has the connection. Before that, macOS would refuse it any option of a socket whose
    // peer is gone. A holder that is late or dead is its caller's to report.
    if socket.set_read_timeout(Some(timeouts::HOLDER_REQUEST)).is_ok() {
        drop(io::copy(&mut &socket, &mut io::sink()));
    }
    Ok(Pid::from_child(&child))
}

/// Becomes the holder that a warden has started in a process of its own.
pub(super) fn become_holder(mut config: HolderConfig) -> Result<StartOutcome> {
    match config.caller.take() {
        Some(caller) => Ok(StartOutcome::Holder(config, Some(caller))),
        None => Err(Error::new(
            ErrorKind::Internal,
            "the warden did not pass a connection to the holder",
        )),
    }
}

/// A warden whose holder runs.
pub(super) struct Warden {
    config: HolderConfig,
    holder: Pid,
    /// Whether the holder leads a process group, which ends with it.
    holder_leads_group: bool,
}

impl Warden {
    /// Waits until the holder exits or dies, and then cleans up.
    pub(super) fn wait(self) {
        // If this fails, the warden may lack rights to remove things; the next command removes them.
        drop(privileges::limit_warden());
        if self.holder_leads_group {
            process::await_group_leader(self.holder);
        } else {
            process::await_child(self.holder);
        }
        cleanup::after_holder_exit(&self.config.dir, &self.config.label);
    }
}

/// The error for a kernel or policy that forbids the namespaces (`user_namespaces(7)`), with the fix.
fn namespace_error(failed: &StepError) -> Error {
    let error = Error::new(ErrorKind::HostUnsupported, format!("cannot {}", failed.step));
    match failed.source.raw_os_error() {
        // The usual text of ENOSPC is about a full disk and would mislead here.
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
