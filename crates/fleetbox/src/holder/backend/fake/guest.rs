//! The guest of the fake backend: an SSH server that runs each command on the host, in a private home directory.
//!
//! Programs such as `sudo`, `reboot` and `systemctl` are replaced with harmless scripts. Otherwise it isolates nothing.
//! It also has no terminals, and buffers any amount of input that a command does not read. It is only good for testing
//! how fleetbox's processes work together.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use russh::keys::{PrivateKey, PublicKey};
use russh::server::{self, Auth, ChannelOpenHandle, Msg, Session, VerifiedPublicKey};
use russh::{Channel, ChannelId, Pty};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;

use super::command;
use super::pausable::{PausableStream, Paused};

/// The SSH window: how much a client may send before it must wait. It must fit into the socket buffers, because russh,
/// which runs on both ends here, stops reading while it cannot write.
const WINDOW_BYTES: u32 = 256 * 1024;

/// The SFTP server, at its path in Debian's package openssh-sftp-server.
const SFTP_SERVER: &str = "/usr/lib/openssh/sftp-server";

/// Shell scripts that come first in the guest's `PATH`. They replace programs that must not run on the host, or that
/// would report the host's state.
const PROGRAMS: &[(&str, &str)] = &[
    (
        "sudo",
        "while [ $# -gt 0 ]; do case $1 in --) shift; break;; -*) shift;; *) break;; esac; done\nexec \"$@\"\n",
    ),
    ("hostname", "printf '%s\\n' \"$HOSTNAME\"\n"),
    ("poweroff", REFUSE),
    ("reboot", REFUSE),
    ("shutdown", REFUSE),
    ("halt", REFUSE),
    ("init", REFUSE),
    ("systemctl", SYSTEMCTL),
    ("mountpoint", "[ -d \"$2\" ]\n"),
    ("journalctl", include_str!("journalctl.sh")),
    ("dmesg", "exit 0\n"),
    ("ps", "echo no processes of its own\n"),
    ("ip", "echo no network of its own\n"),
    ("ss", "echo no sockets of its own\n"),
];
/// Fails every call, and reports the state `offline`, which is what systemctl(1) prints if systemd is not running.
const SYSTEMCTL: &str = "[ \"$1\" != is-system-running ] || echo offline; exit 1\n";
/// Where Linux publishes the boot ID. In commands, this path is replaced with the guest's own file.
const HOST_BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const REFUSE: &str = "echo \"${0##*/}: the fake guest has no machine to do this to\" >&2; exit 1\n";

/// The fake guest's identity and directory.
#[derive(Debug, Clone)]
pub(crate) struct FakeGuest {
    pub host_key_private_openssh: String,
    /// The one public key that may log in.
    pub authorized_key: String,
    pub user: String,
    pub hostname: String,
    /// A private directory: HOME and working directory of every command.
    pub home: PathBuf,
    /// Guest paths, and the host paths that replace them in commands.
    pub mounted: Vec<(String, PathBuf)>,
    /// While this is true, no bytes are received or sent, and all commands are stopped.
    pub paused: Paused,
}

/// Serves SSH until the listener fails; dropping the future ends the connections and the commands.
pub(crate) async fn serve(listener: TcpListener, mut guest: FakeGuest) -> std::io::Result<()> {
    let host_key =
        PrivateKey::from_openssh(&guest.host_key_private_openssh).map_err(std::io::Error::other)?;
    write_programs(&guest)?;

    // Each call of this function is a boot, so the guest gets a new boot ID, for which the current time serves.
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let boot_id_file = guest.home.join(".bin/boot_id");
    std::fs::write(&boot_id_file, format!("{}\n", now.as_nanos()))?;
    guest.mounted.push((HOST_BOOT_ID.to_owned(), boot_id_file));

    let mut config = server::Config::default();
    config.keys = vec![host_key];
    config.auth_rejection_time = Duration::ZERO;
    config.window_size = WINDOW_BYTES;
    config.inactivity_timeout = None;
    config.nodelay = true;
    let config = Arc::new(config);
    let guest = Arc::new(guest);

    // Dropping this future drops the set, which aborts all connections.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await?;
        connections.spawn(serve_connection(config.clone(), stream, guest.clone()));
        // Forget the connections that have ended.
        while connections.try_join_next().is_some() {}
    }
}

async fn serve_connection(config: Arc<server::Config>, stream: TcpStream, guest: Arc<FakeGuest>) {
    let result = async {
        stream.set_nodelay(true)?;
        // russh runs the connection in its own task, which would outlive this future. Shutting the socket down ends it.
        let socket = rustix::io::fcntl_dupfd_cloexec(&stream, 0).map_err(std::io::Error::from)?;
        let _shutdown = ShutdownOnDrop(socket);

        let paused = guest.paused.clone();
        let handler = FakeConnection { guest, channels: HashMap::new(), commands: Vec::new() };
        let stream = PausableStream::new(stream, paused);
        server::run_stream(config, stream, handler).await?.await
    };
    if let Err(error) = result.await {
        log::debug!("fake guest: {error}");
    }
}

/// Shuts down a socket when dropped.
struct ShutdownOnDrop(std::os::fd::OwnedFd);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        // An error means that the connection has ended already.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}

fn write_programs(guest: &FakeGuest) -> std::io::Result<()> {
    let dir = guest.home.join(".bin");
    std::fs::create_dir_all(&dir)?;
    for (name, script) in PROGRAMS {
        let path = dir.join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{script}"))?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// The state of one client's connection. It is dropped when the connection ends, which kills its commands.
struct FakeConnection {
    guest: Arc<FakeGuest>,
    /// Channels that are open and have no command yet.
    channels: HashMap<ChannelId, Channel<Msg>>,
    commands: Vec<tokio::task::AbortHandle>,
}

impl Drop for FakeConnection {
    fn drop(&mut self) {
        for command in &self.commands {
            command.abort();
        }
    }
}

impl server::Handler for FakeConnection {
    type Error = russh::Error;

    async fn auth_publickey(
        &mut self,
        user: &str,
        key: VerifiedPublicKey<'_>,
    ) -> Result<Auth, russh::Error> {
        let authorized = PublicKey::from_openssh(&self.guest.authorized_key)?;
        let is_authorized =
            user == self.guest.user && key.public_key.key_data() == authorized.key_data();
        Ok(if is_authorized { Auth::Accept } else { Auth::reject() })
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _session: &mut Session,
    ) -> Result<(), russh::Error> {
        self.channels.insert(channel.id(), channel);
        reply.accept().await;
        Ok(())
    }

    async fn pty_request(
        &mut self,
        channel: ChannelId,
        _term: &str,
        _columns: u32,
        _rows: u32,
        _width: u32,
        _height: u32,
        _modes: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), russh::Error> {
        session.channel_failure(channel)
    }

    async fn channel_close(
        &mut self,
        channel: ChannelId,
        _session: &mut Session,
    ) -> Result<(), russh::Error> {
        self.channels.remove(&channel);
        Ok(())
    }

    async fn exec_request(
        &mut self,
        id: ChannelId,
        text: &[u8],
        session: &mut Session,
    ) -> Result<(), russh::Error> {
        self.run(id, text, session)
    }

    async fn subsystem_request(
        &mut self,
        id: ChannelId,
        name: &str,
        session: &mut Session,
    ) -> Result<(), russh::Error> {
        if name != "sftp" || !Path::new(SFTP_SERVER).exists() {
            return session.channel_failure(id);
        }
        self.run(id, SFTP_SERVER.as_bytes(), session)
    }
}

impl FakeConnection {
    /// Starts a command line, and attaches it to an open channel.
    fn run(
        &mut self,
        id: ChannelId,
        text: &[u8],
        session: &mut Session,
    ) -> Result<(), russh::Error> {
        let Some(channel) = self.channels.remove(&id) else {
            return session.channel_failure(id);
        };
        let child = match spawn(&self.guest, text) {
            Ok(child) => child,
            Err(error) => {
                log::debug!("fake guest: {error}");
                return session.channel_failure(id);
            }
        };
        session.channel_success(id)?;
        let task =
            tokio::spawn(command::run(child, channel, session.handle(), self.guest.paused.clone()));
        self.commands.retain(|command| !command.is_finished());
        self.commands.push(task.abort_handle());
        Ok(())
    }
}

/// Spawns a shell for the command line, with only the guest's environment. It leads a new Unix session, so that a
/// signal to its process group reaches exactly the command and its children.
fn spawn(guest: &FakeGuest, text: &[u8]) -> std::io::Result<Child> {
    let mut path = guest.home.join(".bin").into_os_string();
    path.push(":/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    #[expect(clippy::disallowed_methods, reason = "the fake guest's commands run on the host")]
    let mut command = std::process::Command::new("/bin/sh");
    let text = super::fixture::rewrite_paths(&guest.mounted, text);
    command
        .arg("-c")
        .arg(std::ffi::OsStr::from_bytes(&text))
        .env_clear()
        .env("PATH", path)
        .env("HOME", &guest.home)
        .env("USER", &guest.user)
        .env("HOSTNAME", &guest.hostname)
        .current_dir(&guest.home)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    crate::sys::session::lead_new_session(&mut command);
    // A holder (the process that runs a cluster's VMs) is PID 1 of its own PID namespace, so its commands can get a
    // `/proc` without the host's processes. That is not possible if a test runs this server in its own process.
    if std::process::id() == 1 {
        crate::sys::system::process::mount_private_proc(&mut command);
    }
    tokio::process::Command::from(command).kill_on_drop(true).spawn()
}
