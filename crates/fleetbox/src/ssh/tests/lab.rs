//! The fixture for these tests: an SSH server or guest agent on loopback, and a session that connects to it.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::holder::backend::fake::guest::{FakeGuest, serve};
use crate::model::agent::{AgentState, Via};
use crate::ssh::agent::AgentTarget;
use crate::ssh::command::Command;
use crate::ssh::connection::Dial;
use crate::ssh::keys::{KeyKind, KeyPair};
use crate::ssh::{Session, SshTarget};
use crate::{Error, ErrorKind};

const SSHD: &str = "/usr/sbin/sshd";
const AGENT_ON_STDIN: &str = "
import socket
from agent import commands
listener = socket.socket(fileno=0)
while True:
    commands.serve_in_thread(listener.accept()[0])
";

pub(super) struct Lab {
    pub session: Session,
    /// The session that has the connections: that of a keeper, if there is one.
    pub own: Session,
    pub target: SshTarget,
    /// A directory that the guest and the test share.
    pub dir: tempfile::TempDir,
    dialled: Arc<Mutex<Vec<OwnedFd>>>,
    server: JoinHandle<()>,
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Lab {
    pub(super) async fn fake() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (host, client) = keys();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let guest = FakeGuest {
            host_key_private_openssh: host.private_openssh(),
            authorized_key: client.public_openssh(),
            user: "fleetbox".to_owned(),
            hostname: "web".to_owned(),
            mounted: Vec::new(),
            home: dir.path().to_owned(),
            paused: tokio::sync::watch::channel(false).1,
        };
        let server = tokio::spawn(async move { serve(listener, guest).await.unwrap() });
        Self::new(dir, address, "fleetbox", &host, client, server)
    }

    /// Starts OpenSSH's sshd. Returns `None`, and prints the reason, if the host has no usable sshd.
    pub(super) async fn openssh() -> Option<Self> {
        Self::openssh_with("").await
    }

    pub(super) async fn openssh_with(settings: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let (host, client) = keys();
        let config = sshd_config(dir.path(), &host, &client, settings);
        let check = std::process::Command::new(SSHD).arg("-t").arg("-f").arg(&config).output();
        match check {
            Ok(output) if output.status.success() => {}
            Ok(output) => {
                return skip(&String::from_utf8_lossy(&output.stderr));
            }
            Err(e) => return skip(&format!("{SSHD}: {e}")),
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(inetd(listener, config));
        let user = std::process::Command::new("id").arg("-un").output().unwrap();
        let user = String::from_utf8(user.stdout).unwrap();
        Some(Self::new(dir, address, user.trim(), &host, client, server))
    }

    /// Runs the guest agent's `commands.py` on loopback. Returns `None`, and prints the reason, unless the tests run as root.
    pub(super) fn agent() -> Option<Self> {
        if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
            crate::base::skip::skipped("the guest agent needs root on Linux");
            return None;
        }
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut python = tokio::process::Command::new("python3");
        python.args(["-B", "-W", "ignore", "-c", AGENT_ON_STDIN]);
        python.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/guest"));
        let mut agent = python.stdin(OwnedFd::from(listener)).kill_on_drop(true).spawn().unwrap();
        let server = tokio::spawn(async move { drop(agent.wait().await) });
        let (host, client) = keys();
        let mut lab =
            Self::new(tempfile::tempdir().unwrap(), address, "root", &host, client, server);
        lab.use_agent_at(address);
        Some(lab)
    }

    /// Sends the lab's commands to an agent at that address.
    pub(super) fn use_agent_at(&mut self, address: std::net::SocketAddr) {
        self.target.agent.state = AgentState::Running;
        self.target.agent.dial =
            Arc::new(move || Box::pin(async move { Ok(TcpStream::connect(address).await?) }));
        self.own = Session::new(self.target.clone()).with_via(Via::Agent);
        self.session = self.own.clone();
    }

    fn new(
        dir: tempfile::TempDir,
        address: std::net::SocketAddr,
        user: &str,
        host: &KeyPair,
        client: KeyPair,
        server: JoinHandle<()>,
    ) -> Self {
        let dialled = Arc::new(Mutex::new(Vec::new()));
        let sockets = dialled.clone();
        let dial: Dial = Arc::new(move |port| {
            assert_eq!(port, 22);
            let sockets = sockets.clone();
            Box::pin(async move {
                let stream = TcpStream::connect(address).await.map_err(|e| {
                    Error::new(ErrorKind::Connect, "cannot reach port 22 of the guest").source(e)
                })?;
                let copy = rustix::io::fcntl_dupfd_cloexec(&stream, 0).unwrap();
                sockets.lock().unwrap().push(copy);
                Ok(stream)
            })
        });
        let target = SshTarget {
            vm: "web".to_owned(),
            user: user.to_owned(),
            client_key: Arc::new(client),
            host_key: host.public_openssh(),
            is_native: true,
            console: None,
            agent: AgentTarget {
                state: AgentState::Absent,
                guest_address: Ipv4Addr::LOCALHOST,
                dial: Arc::new(|| unreachable!("this guest has no agent")),
            },
            dial,
        };
        let own = Session::new(target.clone());
        Self { session: own.clone(), own, target, dir, dialled, server }
    }

    /// The same guest as another host would offer it.
    pub(super) fn kept(mut self) -> Self {
        self.session =
            Session::remote("web".to_owned(), super::keepers::HonestKeeper(self.own.clone()))
                .with_via(self.session.via());
        self
    }

    pub(super) fn command(&self, program: &str) -> Command {
        Command::new(self.session.clone(), program)
    }

    pub(super) fn shell(&self, text: &str) -> Command {
        Command::shell(self.session.clone(), text)
    }

    pub(super) async fn ssh(&self, text: &str) -> String {
        crate::ssh::ssh(&self.session, text).await.unwrap()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The same path as text, for the guest.
    pub(super) fn at(&self, name: &str) -> String {
        self.path(name).to_str().unwrap().to_owned()
    }

    pub(super) fn connections(&self) -> usize {
        self.dialled.lock().unwrap().len()
    }

    /// Breaks every connection that was made so far.
    pub(super) fn cut(&self) {
        for socket in self.dialled.lock().unwrap().iter() {
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
        }
    }

    /// Whether the process whose id is in this file still runs. On a busy host a command may end before it wrote the file.
    pub(super) fn lives(&self, pid_file: &str) -> bool {
        let Ok(pid) = std::fs::read_to_string(self.path(pid_file)) else { return false };
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
        stat.is_ok_and(|stat| !stat.rsplit_once(") ").is_some_and(|(_, s)| s.starts_with('Z')))
    }

    /// Waits until the file exists and ends with a newline, and returns its text.
    pub(super) async fn written(&self, name: &str) -> String {
        self.until(|| std::fs::read_to_string(self.path(name)).ok().filter(|t| t.ends_with('\n')))
            .await
    }

    pub(super) async fn gone(&self, pid_file: &str) {
        self.until(|| (!self.lives(pid_file)).then_some(())).await;
    }

    /// Polls for a change that cannot be awaited.
    pub(super) async fn until<T>(&self, probe: impl Fn() -> Option<T>) -> T {
        let poll = async {
            let mut tick = tokio::time::interval(std::time::Duration::from_millis(10));
            loop {
                tick.tick().await;
                if let Some(value) = probe() {
                    return value;
                }
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(20), poll).await.unwrap()
    }
}

pub(super) fn keys() -> (KeyPair, KeyPair) {
    (
        KeyPair::generate(KeyKind::default(), "host").unwrap(),
        KeyPair::generate(KeyKind::default(), "client").unwrap(),
    )
}

fn skip(reason: &str) -> Option<Lab> {
    crate::base::skip::skipped(&format!("no usable sshd: {reason}"));
    None
}

fn sshd_config(dir: &Path, host: &KeyPair, client: &KeyPair, settings: &str) -> PathBuf {
    use std::os::unix::fs::PermissionsExt;
    let file = |name: &str, text: String| {
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path
    };
    let host_key = file("sshd_key", host.private_openssh());
    let authorized = file("sshd_authorized", client.public_openssh() + "\n");
    // A `SHLVL` of 2 keeps bash from reading the start-up file of the user who runs the tests.
    let text = format!(
        "SetEnv SHLVL=2\nHostKey {}\nAuthorizedKeysFile {}\nStrictModes no\nPidFile none\nUsePAM no\nPermitRootLogin yes\nSubsystem sftp internal-sftp\n",
        host_key.display(),
        authorized.display()
    );
    file("sshd_config", text + settings)
}

/// Runs one sshd per connection, as inetd does.
async fn inetd(listener: TcpListener, config: PathBuf) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let stream = stream.into_std().unwrap();
        stream.set_nonblocking(false).unwrap();
        let output = OwnedFd::from(stream.try_clone().unwrap());
        let mut child = tokio::process::Command::new(SSHD)
            .arg("-i")
            .arg("-f")
            .arg(&config)
            .stdin(Stdio::from(OwnedFd::from(stream)))
            .stdout(Stdio::from(output))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // This sshd ends with its connection.
        tokio::spawn(async move { child.wait().await });
    }
}
