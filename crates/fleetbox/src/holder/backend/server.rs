//! Starts a VM's *device servers*, the separate processes that implement a device for the VMM: swtpm for the TPM, and
//! one virtiofsd for each *live mount*, a host directory that is shared with the running guest.
//!
//! Each server is a sandboxed child of the holder (the process that runs a cluster's VMs), and talks to the VMM over a
//! socket that both inherit. `vmm` kills the servers when the VM ends. Nothing here depends on which VMM is used.
//!
//! 9p would share a directory without a server, but it runs inside the VMM, which would then need the user's rights to
//! that directory. It also cannot map file owners.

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

/// The descriptor number under which the VMM inherits its connection to swtpm.
pub(super) const TPM_FD: RawFd = 30;
/// The VMM's descriptor number for the first live mount. The other mounts follow.
pub(super) const MOUNTS_FD: RawFd = 31;
/// The descriptor number under which a server inherits its socket.
const SOCKET_FD: RawFd = 10;
/// The user and group ID of a cloud image's default user.
const GUEST_ID: u32 = 1000;

/// The device that a server implements.
#[derive(Clone, Copy)]
pub(super) enum ServedDevice<'a> {
    /// A TPM that keeps its state in this directory.
    Tpm(&'a Path),
    Mount(&'a LiveMount),
}

/// A running server. Dropping it kills the process.
pub(super) struct DeviceServer {
    /// Identifies the server in messages, such as the reason why a VM ended.
    pub name: String,
    pub child: Child,
}

/// A failure to spawn a server. It is wrapped in an [`io::Error`], where `vmm` finds it, so that the final error blames
/// this program instead of the VMM.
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

/// Starts the servers that the plan needs, with their output going to `log`. Adds the VMM's end of each connection to
/// `vmm_fds`, along with its descriptor number.
pub(super) fn start_all(
    plan: &BootPlan,
    log: &File,
    vmm_fds: &mut Vec<(OwnedFd, RawFd)>,
) -> io::Result<Vec<DeviceServer>> {
    let mut servers = Vec::new();
    if let Some(tpm) = &plan.tpm {
        nofollow::make_dirs(&tpm.state)?;
        let (vmm_end, server_end) = UnixStream::pair()?;
        let device = ServedDevice::Tpm(&tpm.state);
        servers.push(start(plan, log, &tpm.swtpm, device, server_end.into(), "swtpm".to_owned())?);
        vmm_fds.push((vmm_end.into(), TPM_FD));
    }

    for (mount, fd_number) in plan.mounts.iter().zip(MOUNTS_FD..) {
        let (vmm_end, listener) = connected_listener(&plan.scratch)?;
        let device = ServedDevice::Mount(mount);
        let name = format!("virtiofsd for {}", mount.guest);
        servers.push(start(plan, log, &plan.virtiofsd, device, listener.into(), name)?);
        vmm_fds.push((vmm_end.into(), fd_number));
    }
    Ok(servers)
}

/// Spawns one server in its sandbox.
fn start(
    plan: &BootPlan,
    log: &File,
    program: &Path,
    device: ServedDevice<'_>,
    socket: OwnedFd,
    name: String,
) -> io::Result<DeviceServer> {
    let blame_server = |e: io::Error| {
        let reason = format!("{name}: {e}");
        io::Error::new(e.kind(), ServerSpawnError { program: program.to_owned(), reason })
    };

    let real_program = program.canonicalize().map_err(blame_server)?;
    #[expect(clippy::disallowed_methods, reason = "a backend starts the servers of its devices")]
    let mut command = std::process::Command::new(&real_program);
    command.args(arguments(device)).env_clear();
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
    fd::inherit(&mut command, vec![(socket, SOCKET_FD)]);
    confine::for_server(plan, &real_program, device).map_err(blame_server)?.apply(&mut command);

    let child = Command::from(command).kill_on_drop(true).spawn().map_err(blame_server)?;
    Ok(DeviceServer { name, child })
}

/// Returns a client socket, and a listener at which that client is waiting to be accepted.
///
/// This stands in for a socket pair, because virtiofsd can only inherit a listening socket. The listener's path is
/// removed at once, so no other client can connect later.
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

/// The user and group IDs of the *caller*, who started the holder, as seen in the holder's user namespace. Under sudo,
/// they belong to the invoking user.
pub(super) fn caller_ids() -> (u32, u32) {
    if let Some(ids) = user::invoking_ids()
        && user::is_privileged()
    {
        return ids;
    }
    (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw())
}

fn arguments(device: ServedDevice<'_>) -> Vec<String> {
    match device {
        // The TPM's state directory is swtpm's working directory. Its path cannot go in this option list, because it
        // may contain commas.
        ServedDevice::Tpm(_) => split_words(&format!(
            "socket --tpm2 --tpmstate dir=. --terminate --ctrl type=unixio,clientfd={SOCKET_FD}"
        )),
        ServedDevice::Mount(mount) => virtiofsd_arguments(mount),
    }
}

fn virtiofsd_arguments(mount: &LiveMount) -> Vec<String> {
    // `confine` sets up the sandbox and the descriptor limit, so virtiofsd's own are turned off. It runs as the caller
    // and no other user, so `--modcaps` gives up the capabilities that it would keep for acting as others.
    let mut arguments = split_words(&format!(
        "--fd={SOCKET_FD} --sandbox=none --rlimit-nofile=0 --inode-file-handles=never --log-level=warn \
         --modcaps=-chown:-dac_override:-fowner:-fsetid:-setgid:-setuid:-mknod:-setfcap"
    ));
    arguments.push(format!("--shared-dir={}", mount.host.display()));

    if !crate::base::env::mount_cache() {
        // By default, a guest rereads a file at each open, but caches its size for a second, so it can miss a change
        // on the host. virtiofsd has no option for that timeout alone, so all caching is turned off. Shared mappings
        // of uncached files need Linux 6.6, and the start warns about older guests.
        arguments.extend(["--cache=never", "--allow-mmap"].map(str::to_owned));
    }
    if mount.read_only {
        arguments.push("--readonly".to_owned());
    }

    let (uid, gid) = caller_ids();
    for (kind, id) in [("uid", uid), ("gid", gid)] {
        // Whichever guest user creates a file, it belongs to the caller on the host.
        arguments.push(format!("--translate-{kind}=squash-guest:0:{id}:{}", u32::MAX));
        // In the guest, the caller's files appear to belong to the default user.
        arguments.push(format!("--translate-{kind}=host:{id}:{GUEST_ID}:1"));
    }
    arguments
}

fn split_words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}
