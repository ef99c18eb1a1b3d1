//! Starts the current executable again as a warden, holder or VMM, and lets the new process recognize that before
//! `main`. This way any test binary that links the library can run VMs without a separately installed program. The
//! *holder* runs a cluster's VMs and network, and the *warden* is its parent, which cleans up after it.
//!
//! The parent puts a role and a random token in an environment variable, and passes the child a socket, the *control
//! connection*. The hook in `holder/entry.rs` then calls [`started_as`]. Three guards keep a process from taking a role
//! by accident, or from re-executing itself endlessly:
//!
//! - The child removes the variable before doing anything else, so its own children do not inherit it.
//! - The same token must also arrive over the control connection.
//! - The arguments select a test that does not exist, so an executable without the hook does nothing.

use std::ffi::CStr;
use std::io::{self, Read, Write};
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::system;
use crate::base::{env, timeouts};
use crate::sys::{fd, random};

/// The descriptor of the child's end of the control connection.
const CONTROL_FD: RawFd = 3;
const TOKEN_BYTES: usize = 32;

/// `env::HOLDER_TOKEN` as a C string.
const TOKEN_NAME: &CStr = c"FLEETBOX_HOLDER_TOKEN";

/// What a re-executed process does instead of running `main`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Starts a holder, waits for it to exit, and cleans up.
    Warden,
    /// Runs a cluster. A warden uses this role when it cannot fork the holder into namespaces.
    Holder,
    /// Runs one VM with Virtualization.framework.
    Vmm,
}

impl Role {
    const ALL: [Self; 3] = [Self::Warden, Self::Holder, Self::Vmm];

    /// The role's name in the environment variable.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Warden => "warden",
            Self::Holder => "holder",
            Self::Vmm => "monitor",
        }
    }
}

/// Returns this process's role and control connection, or `None` if it was started normally. It must be called before
/// `main`, while there is only one thread. A normal start costs one environment lookup.
pub(crate) fn started_as() -> Option<(Role, UnixStream)> {
    // `std::env` works this early on glibc and macOS, but only plain getenv is certain everywhere.
    // SAFETY: the name is NUL-terminated; the result is only compared with null.
    if unsafe { libc::getenv(TOKEN_NAME.as_ptr()) }.is_null() {
        return None;
    }
    let value = std::env::var(env::HOLDER_TOKEN).unwrap_or_default();
    // SAFETY: nothing but this constructor runs yet, so no other thread reads the environment.
    unsafe { std::env::remove_var(env::HOLDER_TOKEN) };
    // A set-user-ID or similar executable must not take requests from its less privileged caller.
    if system::process::gained_privileges_on_exec() {
        return None;
    }
    let (role, token) = value.split_once(' ')?;
    let role = Role::ALL.into_iter().find(|known| known.as_str() == role)?;
    Some((role, verified_control_connection(token)?))
}

/// Returns the control connection if the same token as in the environment variable arrives over it.
fn verified_control_connection(token: &str) -> Option<UnixStream> {
    if token.len() != TOKEN_BYTES || !fd::is_open(CONTROL_FD) {
        return None;
    }
    let mut control = UnixStream::from(fd::adopt(CONTROL_FD));
    let mut received = [0; TOKEN_BYTES];
    let read = control
        .set_read_timeout(Some(timeouts::HOLDER_TOKEN))
        .and_then(|()| control.read_exact(&mut received))
        .and_then(|()| control.set_read_timeout(None));
    if read.is_ok() && received == token.as_bytes() {
        return Some(control);
    }
    // This process was not started by fleetbox, so the descriptor belongs to the program itself and must stay open.
    std::mem::forget(OwnedFd::from(control));
    None
}

/// The arguments of a re-executed process. To a test binary without the hook, they select a test that does not exist.
pub(crate) const ARGUMENTS: [&str; 2] = ["--exact", "__fleetbox_holder__"];

/// The socket and the environment variable that a child needs in order to take a role.
pub(crate) struct Invitation {
    /// This process's end of the control connection.
    pub ours: UnixStream,
    /// The other end, and the number under which the child must inherit it.
    pub theirs: (OwnedFd, RawFd),
    /// The name and value of the variable to set in the child.
    pub variable: (&'static str, String),
}

impl Invitation {
    pub(crate) fn new(role: Role) -> io::Result<Self> {
        let (mut ours, theirs) = UnixStream::pair()?;
        let token = random::hex::<{ TOKEN_BYTES / 2 }>().map_err(io::Error::other)?;
        ours.write_all(token.as_bytes())?;
        let variable = (env::HOLDER_TOKEN, format!("{} {token}", role.as_str()));
        Ok(Self { ours, theirs: (theirs.into(), CONTROL_FD), variable })
    }
}

/// Starts `executable` in the given role, with `title` as its `argv[0]` and `log` as its standard error. Returns the
/// child and this process's end of the control connection.
pub(crate) fn spawn(
    executable: &Path,
    role: Role,
    title: &str,
    log: OwnedFd,
) -> io::Result<(Child, UnixStream)> {
    let Invitation { ours, theirs, variable } = Invitation::new(role)?;
    // The child may outlive this process, and needs none of its secrets. So it only inherits a fixed list of
    // environment variables.
    #[expect(clippy::disallowed_methods, reason = "processes are started here")]
    let mut command = Command::new(executable);
    command
        .arg0(title)
        .args(ARGUMENTS)
        .env_clear()
        .envs(env::for_holder())
        .envs([variable])
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::from(log));
    fd::inherit(&mut command, vec![theirs]);
    let child = command.spawn()?;
    Ok((child, ours))
}
