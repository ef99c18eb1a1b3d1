//! Owns one SSH connection: its settings, the check of the guest's host key, the login, and the reason of a failure. It
//! must not know what the connection is used for.

use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetbox_ssh::{ConnectRefusal, HostKeyCheck};
use russh::client::{self, AuthResult, DisconnectReason};
use russh::keys::{Algorithm, PrivateKeyWithHashAlg};
use russh::{Preferred, cipher, compression, kex};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SetOnce};

use super::agent::AgentTarget;
use super::keys::{KeyPair, parse_public};
use super::panic::PanicSource;
use crate::base::backoff::Backoff;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::system::sockets::set_silence;

/// How long after a lost connection the end of its VM may be told.
pub(super) const LOSS_REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guest may stay silent before its connections are considered lost. A guest that swaps, or whose host is
/// busy, stands still for a minute and goes on. The end of a VM is noticed at once in another way.
const GUEST_SILENCE: Duration = Duration::from_mins(5);
/// What sshd says when it turns a connection away, before and since OpenSSH 9.8.
const REFUSALS: [&[u8]; 2] = [b"Exceeded MaxStartups", b"Not allowed at this time"];
/// Some servers, such as sslh, wait for the client to speak first.
const REFUSAL_WAIT: Duration = Duration::from_secs(2);
/// The port of the guest's sshd.
const PORT: u16 = 22;
/// How many sessions OpenSSH allows on a connection (`MaxSessions`).
const SESSIONS_PER_CONNECTION: usize = 10;
/// How often a silent guest is asked for a sign of life before its connection is considered lost.
const KEEPALIVE_MAX: u32 = 9;
/// How many bytes the guest may send ahead on a channel. Larger windows were not faster on loopback.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The largest packet russh accepts. sshd uses the full size, which halves the number of packets of a bulk transfer.
pub(super) const PACKET_BYTES: u32 = 65_535;

/// Dials a TCP port of the guest.
pub(crate) type Dial =
    Arc<dyn Fn(u16) -> Pin<Box<dyn Future<Output = Result<TcpStream>> + Send>> + Send + Sync>;

/// The guest's sshd, and the keys to log in and to recognise it.
#[derive(Clone)]
pub(crate) struct SshTarget {
    /// The VM's name, for error messages.
    pub vm: String,
    pub user: String,
    pub client_key: Arc<KeyPair>,
    /// The guest's public host key, on one line.
    pub host_key: String,
    /// Whether the guest is known to run on the host's processor.
    pub is_native: bool,
    pub console: Option<Arc<dyn PanicSource>>,
    pub dial: Dial,
    pub agent: AgentTarget,
}

impl fmt::Debug for SshTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Target({}@{})", self.user, self.vm)
    }
}

/// The settings of every connection.
///
/// Guests often run emulated, where sshd's cryptography dominates the cost of a login or copy. Under QEMU 7.2's TCG,
/// `OpenSSL` 3.0 encrypts 98 MB/s with `ChaCha20-Poly1305`, 64 MB/s with `AES-256-GCM` and 73 MB/s with `AES-128-GCM`.
/// `ChaCha20` therefore comes first, unless the guest has the processor's instructions for AES: neither OpenSSH's
/// `Poly1305` nor ring's keeps up with those. The key exchange is plain X25519: the hybrid with
/// ML-KEM costs more, and gains nothing on a network that never leaves the host.
fn config(silence: Duration, host_key: Algorithm, is_native: bool) -> Arc<client::Config> {
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(target_arch = "aarch64"))]
    let has_aes = true;
    let mut ciphers = vec![
        cipher::CHACHA20_POLY1305,
        cipher::AES_128_GCM,
        cipher::AES_256_GCM,
        cipher::AES_256_CTR,
    ];
    if is_native && has_aes {
        ciphers[..3].rotate_left(1);
    }

    let mut config = client::Config::default();
    config.window_size = WINDOW_BYTES;
    config.maximum_packet_size = PACKET_BYTES;
    config.keepalive_interval = Some(silence / (KEEPALIVE_MAX + 1));
    config.keepalive_max = KEEPALIVE_MAX as usize;
    config.nodelay = true;
    config.preferred = Preferred {
        kex: Cow::Borrowed(&[
            kex::CURVE25519,
            kex::CURVE25519_PRE_RFC_8731,
            kex::MLKEM768X25519_SHA256,
            kex::ECDH_SHA2_NISTP256,
            kex::EXTENSION_SUPPORT_AS_CLIENT,
            kex::EXTENSION_OPENSSH_STRICT_KEX_AS_CLIENT,
        ]),
        key: Cow::Owned(vec![host_key]),
        cipher: Cow::Owned(ciphers),
        compression: Cow::Borrowed(&[compression::NONE]),
        ..Preferred::DEFAULT
    };
    Arc::new(config)
}

/// A connection that has logged in.
pub(super) struct Connection {
    pub(super) handle: client::Handle<HostKeyCheck>,
    /// A duplicate of the connection's socket, to shut it down at once whatever russh is waiting for.
    socket: SshSocketGuard,
    loss: Arc<SetOnce<String>>,
    /// A place for each session that sshd allows.
    pub(super) slots: Arc<Semaphore>,
    /// Whether one stream has the connection to itself.
    pub(super) is_dedicated: AtomicBool,
    /// Whether the settings of its login are outdated, so that no further command may use it.
    pub(super) is_stale: AtomicBool,
}

impl Connection {
    pub(super) fn is_closed(&self) -> bool {
        self.handle.is_closed()
    }

    pub(super) fn is_unused(&self) -> bool {
        !self.is_dedicated.load(Ordering::Relaxed)
            && self.slots.available_permits() == SESSIONS_PER_CONNECTION
    }

    /// Shuts the connection down. Its users see a lost connection.
    pub(super) fn abort(&self) {
        self.socket.shut();
    }

    /// Sets why the connection is about to be lost. Only the first reason is kept.
    pub(super) fn set_loss_reason(&self, why: &str) {
        let _ = self.loss.set(why.to_owned());
    }

    /// Why the connection was lost, as far as it is known. The end of the VM may be told a moment after its connections
    /// are gone.
    pub(super) async fn loss_reason(&self) -> &str {
        let told = tokio::time::timeout(LOSS_REASON_TIMEOUT, self.loss.wait()).await;
        told.map_or("the guest closed the connection", String::as_str)
    }
}

/// Another descriptor of a connection's socket. Dropping it ends the connection, also one that is still being made:
/// russh's own task would wait for the guest for ever.
struct SshSocketGuard(std::os::fd::OwnedFd);

impl SshSocketGuard {
    fn shut(&self) {
        // An error means that the connection has already ended.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}

impl Drop for SshSocketGuard {
    fn drop(&mut self) {
        self.shut();
    }
}

pub(super) fn guest_silence() -> Result<Duration> {
    Ok(env::guest_silence()?.unwrap_or(GUEST_SILENCE))
}

/// Makes one attempt to connect: dialling, key exchange, check of the host key, login. The caller sets the time limit.
pub(super) async fn connect(target: &SshTarget) -> Result<Connection> {
    let silence = guest_silence()?;
    let pinned = parse_public(&target.host_key).map_err(|e| e.vm(&target.vm))?;
    let stream = dial_until_admitted(target).await?;
    let os = |e: std::io::Error| {
        Error::new(ErrorKind::Connect, "cannot prepare the socket to the guest")
            .vm(&target.vm)
            .source(e)
    };
    // With Nagle's algorithm every command would wait some 40 ms for a delayed acknowledgement.
    stream.set_nodelay(true).map_err(os)?;
    // The holder set a limit that suits short conversations. The kernel gives up a connection whose data is not
    // acknowledged for this long.
    set_silence(std::os::fd::AsFd::as_fd(&stream), silence).map_err(os)?;
    let socket = rustix::io::fcntl_dupfd_cloexec(&stream, 0).map_err(|e| os(e.into()))?;
    let socket = SshSocketGuard(socket);
    let loss = Arc::new(SetOnce::new());
    let algorithm = pinned.algorithm();
    let noted = loss.clone();
    // Only the first reason is kept.
    let on_loss = Box::new(move |reason| drop(describe_loss(reason).map(|why| noted.set(why))));
    let config = config(silence, algorithm, target.is_native);
    let mut handle = fleetbox_ssh::connect(config, stream, HostKeyCheck { pinned, on_loss })
        .await
        .map_err(|refusal| refusal_error(refusal, target))?;
    log_in(target, &mut handle, &loss).await?;
    Ok(Connection {
        handle,
        socket,
        loss,
        slots: Arc::new(Semaphore::new(SESSIONS_PER_CONNECTION)),
        is_dedicated: AtomicBool::new(false),
        is_stale: AtomicBool::new(false),
    })
}

/// Dials until sshd does not turn the connection away. It does that while too many logins are under way (`MaxStartups`),
/// and for at least 15 seconds after a few quick failures from the host's address (`PerSourcePenalties`).
async fn dial_until_admitted(target: &SshTarget) -> Result<TcpStream> {
    let mut backoff = Backoff::from_millis(20, 1_000);
    loop {
        let stream = (target.dial)(PORT).await.map_err(|e| e.vm(&target.vm))?;
        if let Some(console) = &target.console {
            console.guest_is_alive();
        }
        // sshd sends the reason instead of its version. Any other outcome is for the handshake to report.
        let mut first_line = [0; 32];
        drop(tokio::time::timeout(REFUSAL_WAIT, stream.peek(&mut first_line)).await);
        if !REFUSALS.iter().any(|reason| first_line.starts_with(reason)) {
            return Ok(stream);
        }
        backoff.pause().await;
    }
}

async fn log_in(
    target: &SshTarget,
    handle: &mut client::Handle<HostKeyCheck>,
    loss: &SetOnce<String>,
) -> Result<()> {
    let key = PrivateKeyWithHashAlg::new(target.client_key.private(), None);
    let lost = |source: Option<russh::Error>| {
        let text = format!("the connection was lost while logging in as {}", target.user);
        let error = Error::new(ErrorKind::ConnectionLost, text).vm(&target.vm);
        match (loss.get(), source) {
            (Some(why), _) => error.because(why),
            (None, Some(source)) => error.source(source),
            (None, None) => error,
        }
    };
    match handle.authenticate_publickey(&target.user, key).await {
        Ok(AuthResult::Success) => Ok(()),
        // russh reports a connection that ends during the login as a refusal that lists no remaining methods.
        Ok(AuthResult::Failure { remaining_methods, .. })
            if remaining_methods.is_empty() && handle.is_closed() =>
        {
            Err(lost(None))
        }
        Ok(AuthResult::Failure { .. }) => Err(Error::new(
            ErrorKind::Authentication,
            format!("the guest refused fleetbox's key for the user {}", target.user),
        )
        .vm(&target.vm)
        .hint("if the guest is still booting, the user may not exist yet; otherwise, check ~/.ssh/authorized_keys \
            and the sshd log in the guest")),
        Err(e) => Err(lost(Some(e))),
    }
}

/// Why the connection has ended, if that says more than that it has.
fn describe_loss(reason: DisconnectReason<ConnectRefusal>) -> Option<String> {
    match reason {
        DisconnectReason::ReceivedDisconnect(info) => Some(format!(
            "the guest disconnected: {}",
            super::output::label(info.message.as_bytes(), 200)
        )),
        DisconnectReason::Error(ConnectRefusal::Ssh(error)) => match error {
            russh::Error::KeepaliveTimeout => Some("the guest stopped answering".to_owned()),
            russh::Error::Disconnect | russh::Error::HUP => None,
            // A reset gives no reason. If the VM has ended, that is reported next.
            russh::Error::IO(e) if e.kind() == std::io::ErrorKind::ConnectionReset => None,
            other => Some(other.to_string()),
        },
        DisconnectReason::Error(refusal) => Some(refusal.to_string()),
    }
}

fn refusal_error(refusal: ConnectRefusal, target: &SshTarget) -> Error {
    let error = match &refusal {
        ConnectRefusal::HostKey { .. } => {
            Error::new(ErrorKind::HostKeyMismatch, "the guest's host key has changed").hint(
                "another VM is using this address, or the guest generated new host keys; remove the VM and start \
                 it again",
            )
        }
        ConnectRefusal::Ssh(
            russh::Error::IO(_) | russh::Error::HUP | russh::Error::Disconnect,
        ) => Error::new(ErrorKind::ConnectionLost, "cannot connect to the guest's sshd"),
        ConnectRefusal::Ssh(_) => Error::new(ErrorKind::Connect, "cannot negotiate SSH with the guest"),
    };
    error.vm(&target.vm).source(refusal)
}
