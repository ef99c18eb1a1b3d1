//! Owns starting this executable again as another part of fleetbox, before its `main`, and the guards that keep this
//! from repeating. It must not know what that part does.
//!
//! The guards: a variable has a random token and is removed before anything else happens; the same token must come over
//! the inherited socket; the arguments name a test that does not exist, so that an executable without the hook does
//! nothing if it is run by mistake.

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

/// The part of fleetbox that an executable becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It starts a holder, and waits for its end.
    Warden,
    /// It is the holder that a warden starts.
    Holder,
    /// It runs one VM by Virtualization.framework.
    Vmm,
}

impl Role {
    const ALL: [Self; 3] = [Self::Warden, Self::Holder, Self::Vmm];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Warden => "warden",
            Self::Holder => "holder",
            Self::Vmm => "monitor",
        }
    }
}

/// The role in which this process was started, if it was, and its control connection. It must be called before `main`,
/// by the only thread. Without the variable it costs one environment look-up.
pub(crate) fn started_as() -> Option<(Role, UnixStream)> {
    // `std::env` works this early on glibc and macOS, but only plain getenv is certain everywhere.
    // SAFETY: the name is NUL-terminated; the result is only compared with null.
    if unsafe { libc::getenv(TOKEN_NAME.as_ptr()) }.is_null() {
        return None;
    }
    let said = std::env::var(env::HOLDER_TOKEN).unwrap_or_default();
    // SAFETY: nothing but this constructor runs yet, so no other thread reads the environment.
    unsafe { std::env::remove_var(env::HOLDER_TOKEN) };
    // An executable with more rights than its caller must not serve it.
    if system::process::has_rights_of_its_file() {
        return None;
    }
    let (role, token) = said.split_once(' ')?;
    let role = Role::ALL.into_iter().find(|known| known.as_str() == role)?;
    Some((role, verified_control_connection(token)?))
}

/// The control connection, if the token of the variable also comes over it.
fn verified_control_connection(token: &str) -> Option<UnixStream> {
    if token.len() != TOKEN_BYTES || !fd::is_open(CONTROL_FD) {
        return None;
    }
    let mut control = UnixStream::from(fd::adopt(CONTROL_FD));
    let mut seen = [0; TOKEN_BYTES];
    let read = control
        .set_read_timeout(Some(timeouts::HOLDER_TOKEN))
        .and_then(|()| control.read_exact(&mut seen))
        .and_then(|()| control.set_read_timeout(None));
    if read.is_ok() && seen == token.as_bytes() {
        return Some(control);
    }
    // This process is not a holder, so the fd belongs to its own program and is left open.
    std::mem::forget(OwnedFd::from(control));
    None
}

/// The arguments of an executable that is started in a role.
pub(crate) const ARGUMENTS: [&str; 2] = ["--exact", "__fleetbox_holder__"];

/// A child needs this connection and this variable to take a role.
pub(crate) struct Invitation {
    /// This process's end of the control connection.
    pub ours: UnixStream,
    /// The other end, and the number under which the child must inherit it.
    pub theirs: (OwnedFd, RawFd),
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

/// Starts `executable` in that role. Returns the child, and this process's end of the control connection.
pub(crate) fn spawn(
    executable: &Path,
    role: Role,
    title: &str,
    log: OwnedFd,
) -> io::Result<(Child, UnixStream)> {
    let Invitation { ours, theirs, variable } = Invitation::new(role)?;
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
