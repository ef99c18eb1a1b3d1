//! Owns the programs that serve a device to a VMM: swtpm for the TPM, and a virtiofsd for each live mount. They are
//! children of the holder, and `vmm` ends them with the VM. It must not know which VMM they serve.

use std::fs::File;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::{Child, Command};

use super::{BootPlan, confine};
use crate::base::absent::absent_is_none;
use crate::model::mount::LiveMount;
use crate::sys::socket_path::SocketPath;
use crate::sys::{fd, nofollow, user};

/// The VMM's descriptors of the TPM and of the first mount; the other mounts follow.
pub(super) const TPM_FD: RawFd = 30;
pub(super) const MOUNTS_FD: RawFd = 31;
/// The server's descriptor of its socket.
const SOCKET_FD: RawFd = 10;
/// The user and group of the first user of a cloud image.
const GUEST_ID: u32 = 1000;

/// What a server serves.
#[derive(Clone, Copy)]
pub(super) enum ServedDevice<'a> {
    /// A TPM whose state is in that directory.
    Tpm(&'a Path),
    Mount(&'a LiveMount),
}

/// A running server. Dropping it kills the process.
pub(super) struct DeviceServer {
    /// Its name in the reason for a VM's end.
    pub name: String,
    pub child: Child,
}

/// Why a server's process could not be made. It travels inside an [`io::Error`], so that the VMM is not blamed.
#[derive(Debug)]
pub(super) struct ServerSpawnError {
    pub program: PathBuf,
    reason: String,
}

impl std::fmt::Display for ServerSpawnError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for ServerSpawnError {}

/// Starts the servers of the plan's devices, which write to `log`. Adds the VMM's end of each to `fds`.
pub(super) fn start_all(
    plan: &BootPlan,
    log: &File,
    fds: &mut Vec<(OwnedFd, RawFd)>,
) -> io::Result<Vec<DeviceServer>> {
    let mut servers = Vec::new();
    let mut start = |program: &Path, served, socket: OwnedFd, name| -> io::Result<()> {
        let named = |e: io::Error| {
            let reason = format!("{name}: {e}");
            io::Error::new(e.kind(), ServerSpawnError { program: program.to_owned(), reason })
        };
        let program = program.canonicalize().map_err(named)?;
        #[expect(
            clippy::disallowed_methods,
            reason = "a backend starts the servers of its devices"
        )]
        let mut command = std::process::Command::new(&program);
        command.args(arguments(served)).env_clear();
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        fd::inherit(&mut command, vec![(socket, SOCKET_FD)]);
        confine::for_server(plan, &program, served).map_err(named)?.apply(&mut command);
        let child = Command::from(command).kill_on_drop(true).spawn().map_err(named)?;
        servers.push(DeviceServer { name, child });
        Ok(())
    };
    if let Some(tpm) = &plan.tpm {
        nofollow::make_dirs(&tpm.state)?;
        let (vmm, server) = UnixStream::pair()?;
        start(&tpm.swtpm, ServedDevice::Tpm(&tpm.state), server.into(), "swtpm".to_owned())?;
        fds.push((vmm.into(), TPM_FD));
    }
    for (mount, number) in plan.mounts.iter().zip(MOUNTS_FD..) {
        let (vmm, listener) = connected_listener(&plan.scratch)?;
        let name = format!("virtiofsd for {}", mount.guest);
        start(&plan.virtiofsd, ServedDevice::Mount(mount), listener.into(), name)?;
        fds.push((vmm.into(), number));
    }
    Ok(servers)
}

/// A listener without a name, and the only connection that waits at it. virtiofsd takes no connected socket.
fn connected_listener(dir: &Path) -> io::Result<(UnixStream, UnixListener)> {
    nofollow::make_dirs(dir)?;
    let path = dir.join("virtiofs");
    absent_is_none(nofollow::remove_file(&path))?;
    let socket = SocketPath::of(&path)?;
    let listener = UnixListener::bind(socket.path())?;
    let connection = UnixStream::connect(socket.path())?;
    nofollow::remove_file(&path)?;
    Ok((connection, listener))
}

/// The user and the group of whoever started the holder, as the holder knows them.
pub(super) fn caller_ids() -> (u32, u32) {
    let own = || (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    user::invoking_ids().filter(|_| user::is_privileged()).unwrap_or_else(own)
}

fn arguments(served: ServedDevice<'_>) -> Vec<String> {
    let words = |line: String| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let ServedDevice::Mount(mount) = served else {
        // Its working directory is that of the state, whose path may have commas.
        return words(format!(
            "socket --tpm2 --tpmstate dir=. --terminate --ctrl type=unixio,clientfd={SOCKET_FD}"
        ));
    };
    // `confine` gives it a sandbox and its limit of descriptors.
    let mut arguments = words(format!(
        "--fd={SOCKET_FD} --sandbox=none --rlimit-nofile=0 --inode-file-handles=never --log-level=warn \
         --modcaps=-chown:-dac_override:-fowner:-fsetid:-setgid:-setuid:-mknod:-setfcap"
    ));
    arguments.push(format!("--shared-dir={}", mount.host.display()));
    if !crate::base::env::mount_cache() {
        // By default a guest reads a file anew at each open, but keeps its length for a second. virtiofsd has no option for
        // that time alone. Linux maps such files shared from 6.6 on; the start warns about older guests.
        arguments.extend(["--cache=never", "--allow-mmap"].map(str::to_owned));
    }
    arguments.extend(mount.read_only.then(|| "--readonly".to_owned()));
    let (uid, gid) = caller_ids();
    for (kind, id) in [("uid", uid), ("gid", gid)] {
        arguments.push(format!("--translate-{kind}=squash-guest:0:{id}:{}", u32::MAX));
        arguments.push(format!("--translate-{kind}=host:{id}:{GUEST_ID}:1"));
    }
    arguments
}
