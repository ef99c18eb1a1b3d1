//! Makes one SSH connection to a guest: dials its sshd, checks the pinned host key (the one that fleetbox generated for
//! this VM), and logs in.
//!
//! A connection also remembers why it was lost, so that its commands can report the reason. `session` decides which
//! commands use which connection.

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
use crate::model::address::SSH_PORT;
use crate::sys::system::sockets::set_unacked_timeout;

/// How long to wait for the reason after a connection is lost. If the VM has stopped, we hear of it a moment later.
pub(super) const LOSS_REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a guest may stay silent before its connections are considered lost. This is long, because a guest that
/// swaps, or whose host is busy, can stall for a minute and then continue. A VM that stops is detected separately.
const GUEST_SILENCE: Duration = Duration::from_mins(5);
/// What sshd sends instead of its version when it refuses a connection, before and since OpenSSH 9.8.
const REFUSALS: [&[u8]; 2] = [b"Exceeded MaxStartups", b"Not allowed at this time"];
/// How long to wait for the server's first line. Some servers, such as sslh, wait for the client to speak first.
const REFUSAL_WAIT: Duration = Duration::from_secs(2);
/// How many open channels OpenSSH allows on a connection by default (`MaxSessions`).
const SESSIONS_PER_CONNECTION: usize = 10;
/// How much of the guest's disconnect message is shown.
const DISCONNECT_MESSAGE_CHARS: usize = 200;
/// How many keepalives may go unanswered before the connection is considered lost.
const KEEPALIVE_MAX: u32 = 9;
/// How many bytes the guest may send ahead on a channel. Larger windows were not faster on loopback.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The largest packet russh accepts. sshd uses the full size, which halves the number of packets of a bulk transfer.
pub(super) const PACKET_BYTES: u32 = 65_535;

/// Dials a TCP port of the guest.
pub(crate) type Dial =
    Arc<dyn Fn(u16) -> Pin<Box<dyn Future<Output = Result<TcpStream>> + Send>> + Send + Sync>;

/// Everything needed to connect to a guest: how to reach its sshd and its agent, and the keys.
#[derive(Clone)]
pub(crate) struct SshTarget {
    /// The VM's name, for error messages.
    pub vm: String,
    pub user: String,
    pub client_key: Arc<KeyPair>,
    /// The guest's public host key, on one line.
    pub host_key: String,
    /// Whether the guest is known to run on the host's processor, rather than emulated.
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

/// Returns russh's settings. They favour speed, because sshd's cryptography dominates the cost of a login or a copy in
/// an emulated guest.
fn config(silence: Duration, host_key: Algorithm, is_native: bool) -> Arc<client::Config> {
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(target_arch = "aarch64"))]
    let has_aes = true;

    // Under QEMU 7.2's TCG, OpenSSL 3.0 encrypts 98 MB/s with ChaCha20-Poly1305, 73 MB/s with AES-128-GCM and 64 MB/s
    // with AES-256-GCM. But if the guest can use the processor's AES instructions, neither OpenSSH's Poly1305 nor
    // ring's keeps up with those.
    let mut ciphers = if is_native && has_aes {
        vec![cipher::AES_128_GCM, cipher::AES_256_GCM, cipher::CHACHA20_POLY1305]
    } else {
        vec![cipher::CHACHA20_POLY1305, cipher::AES_128_GCM, cipher::AES_256_GCM]
    };
    ciphers.push(cipher::AES_256_CTR);

    let mut config = client::Config::default();
    config.window_size = WINDOW_BYTES;
    config.maximum_packet_size = PACKET_BYTES;
    // Spread the keepalives so that russh gives up after `silence` in total.
    config.keepalive_interval = Some(silence / (KEEPALIVE_MAX + 1));
    config.keepalive_max = KEEPALIVE_MAX as usize;
    config.nodelay = true;
    config.preferred = Preferred {
        // Plain X25519 comes first. The ML-KEM hybrid costs more, and gains nothing on a network inside one host.
        kex: Cow::Borrowed(&[
            kex::CURVE25519,
            kex::CURVE25519_PRE_RFC_8731,
            kex::MLKEM768X25519_SHA256,
            kex::ECDH_SHA2_NISTP256,
            kex::EXTENSION_SUPPORT_AS_CLIENT,
            kex::EXTENSION_OPENSSH_STRICT_KEX_AS_CLIENT,
        ]),
        // Accept only the pinned key's algorithm. With any other, sshd would present a different key.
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
    /// Lets [`Connection::abort`] end the connection at once, whatever russh is waiting for.
    socket: SshSocketGuard,
    /// Why the connection was lost. Only the first reason is kept.
    loss: Arc<SetOnce<String>>,
    /// One permit for each further channel that sshd allows on this connection.
    pub(super) slots: Arc<Semaphore>,
    /// Whether one command has the connection to itself.
    pub(super) is_dedicated: AtomicBool,
    /// Whether the settings of its login are outdated, so that no new command may use it. See `login_check`.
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
        self.socket.shut_down();
    }

    /// Sets why the connection is about to be lost. Only the first reason is kept.
    pub(super) fn set_loss_reason(&self, reason: &str) {
        let _ = self.loss.set(reason.to_owned());
    }

    /// Returns why the connection was lost, after waiting briefly for a reason that is not known yet.
    pub(super) async fn loss_reason(&self) -> &str {
        match tokio::time::timeout(LOSS_REASON_TIMEOUT, self.loss.wait()).await {
            Ok(reason) => reason.as_str(),
            Err(_) => "the guest closed the connection",
        }
    }
}

/// A duplicate of a connection's socket, which shuts the connection down when it is dropped. That also ends a cancelled
/// handshake, during which russh's own task would otherwise wait for the guest forever.
struct SshSocketGuard(std::os::fd::OwnedFd);

impl SshSocketGuard {
    fn shut_down(&self) {
        // An error means that the connection has already ended.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}

impl Drop for SshSocketGuard {
    fn drop(&mut self) {
        self.shut_down();
    }
}

/// How long a guest may stay silent: the user's setting, or the default.
pub(super) fn guest_silence() -> Result<Duration> {
    Ok(env::guest_silence()?.unwrap_or(GUEST_SILENCE))
}

/// Makes one attempt to connect: dialling, key exchange, check of the host key, login. The caller sets the time limit.
pub(super) async fn connect(target: &SshTarget) -> Result<Connection> {
    let silence = guest_silence()?;
    let pinned = parse_public(&target.host_key).map_err(|e| e.vm(&target.vm))?;
    let stream = dial_until_admitted(target).await?;

    let socket_error = |e: std::io::Error| {
        Error::new(ErrorKind::Connect, "cannot prepare the socket to the guest")
            .vm(&target.vm)
            .source(e)
    };
    // With Nagle's algorithm every command would wait some 40 ms for a delayed acknowledgement.
    stream.set_nodelay(true).map_err(socket_error)?;
    // The kernel drops a connection whose data stays unacknowledged for this long. The holder (the process that runs
    // the cluster's VMs) opened the socket, and has set a limit that only suits short exchanges.
    set_unacked_timeout(std::os::fd::AsFd::as_fd(&stream), silence).map_err(socket_error)?;
    let socket = rustix::io::fcntl_dupfd_cloexec(&stream, 0).map_err(|e| socket_error(e.into()))?;
    let socket = SshSocketGuard(socket);

    let loss: Arc<SetOnce<String>> = Arc::new(SetOnce::new());
    let callback_loss = loss.clone();
    let on_loss = Box::new(move |disconnect| {
        if let Some(reason) = describe_loss(disconnect) {
            let _ = callback_loss.set(reason);
        }
    });

    let config = config(silence, pinned.algorithm(), target.is_native);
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

/// Dials until sshd accepts the connection. sshd refuses connections while too many logins are in progress
/// (`MaxStartups`), and for at least 15 seconds after a few quick failures from one address (`PerSourcePenalties`).
///
/// Both conditions pass by themselves, so this retries until the caller's time limit ends it.
async fn dial_until_admitted(target: &SshTarget) -> Result<TcpStream> {
    let mut backoff = Backoff::from_millis(20, 1_000);
    loop {
        let stream = (target.dial)(SSH_PORT).await.map_err(|e| e.vm(&target.vm))?;
        if let Some(console) = &target.console {
            // The guest's kernel has accepted a connection, so any panic message that its console has shown so far is
            // ignored.
            console.mark_guest_alive();
        }

        // Only peek at the first line, because the handshake still needs it. The handshake also reports any error.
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
            (Some(reason), _) => error.because(reason),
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

/// Describes why a connection has ended. Returns `None` if russh knows no more than that it was closed.
fn describe_loss(reason: DisconnectReason<ConnectRefusal>) -> Option<String> {
    match reason {
        DisconnectReason::ReceivedDisconnect(info) => Some(format!(
            "the guest disconnected: {}",
            super::output::label(info.message.as_bytes(), DISCONNECT_MESSAGE_CHARS)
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
