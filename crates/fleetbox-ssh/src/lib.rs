//! Opens fleetbox's SSH connections to guests, with the SSH library russh. This crate is internal, and its API may
//! change in any release.
//!
//! russh's connection loop is generic, so it is compiled in the crate that calls it. Unoptimized, that loop clears its
//! buffer byte by byte for each packet. As a crate of its own, it can be optimized without the rest of fleetbox, and it
//! compiles in parallel with it.

use std::pin::Pin;
use std::sync::Arc;

use russh::client::{self, Config, DisconnectReason, Handle};
use russh::keys::{HashAlg, PublicKey, PublicKeyOrCertificate};
use tokio::net::TcpStream;

/// Exchanges keys with the server. The future is boxed so that its code is generated here, not in the caller.
#[inline(never)]
pub fn connect(
    config: Arc<Config>,
    stream: TcpStream,
    check: HostKeyCheck,
) -> Pin<Box<dyn Future<Output = Result<Handle<HostKeyCheck>, ConnectRefusal>> + Send>> {
    Box::pin(client::connect_stream(config, stream, check))
}

/// Accepts a single host key.
pub struct HostKeyCheck {
    /// The key that the server must have. fleetbox generates it for each VM before the first boot.
    pub pinned: PublicKey,
    /// Called when the connection ends.
    pub on_loss: Box<dyn Fn(DisconnectReason<ConnectRefusal>) + Send>,
}

impl client::Handler for HostKeyCheck {
    type Error = ConnectRefusal;

    async fn check_server_key(
        &mut self,
        shown: &PublicKeyOrCertificate,
    ) -> Result<bool, ConnectRefusal> {
        // Compare only the key data, because a `PublicKey` also contains a comment, which the server does not send.
        let shown = match shown {
            PublicKeyOrCertificate::PublicKey { key, .. }
                if key.key_data() == self.pinned.key_data() =>
            {
                return Ok(true);
            }
            PublicKeyOrCertificate::PublicKey { key, .. } => {
                key.fingerprint(HashAlg::Sha256).to_string()
            }
            PublicKeyOrCertificate::Certificate(_) => "a certificate".to_owned(),
        };
        // An error, unlike `Ok(false)`, can tell the user which key the server has shown.
        let pinned = self.pinned.fingerprint(HashAlg::Sha256).to_string();
        Err(ConnectRefusal::HostKey { pinned, shown })
    }

    async fn disconnected(
        &mut self,
        reason: DisconnectReason<ConnectRefusal>,
    ) -> Result<(), ConnectRefusal> {
        (self.on_loss)(reason);
        Ok(())
    }
}

/// Why a connection was not made, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum ConnectRefusal {
    /// The server has another host key.
    #[error("the guest presented the host key {shown}, but the pinned key is {pinned}")]
    HostKey {
        /// The expected fingerprint.
        pinned: String,
        /// The server's fingerprint.
        shown: String,
    },
    /// Any other failure.
    #[error(transparent)]
    Ssh(#[from] russh::Error),
}
