//! Generates SSH key pairs, and reads and writes them in OpenSSH's formats.
//!
//! fleetbox uses one pair to log in, and another as each guest's host key, which is *pinned*: no other key is accepted
//! from that guest. Nothing here does I/O.

use std::fmt;
use std::sync::{Arc, Mutex};

use russh::keys::ssh_key::LineEnding;
use russh::keys::{Algorithm, EcdsaCurve, PrivateKey, PublicKey};
use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;

/// The algorithm of a guest's host key and of the key that logs in to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum KeyKind {
    #[default]
    Ed25519,
    /// For guests in FIPS mode: their policy refuses Ed25519 (crypto-policies(7), FIPS).
    Ecdsa,
}

impl KeyKind {
    /// Returns the kind of a public key in OpenSSH's one-line format.
    pub(crate) fn of(public_openssh: &str) -> Self {
        if public_openssh.starts_with("ecdsa-") { Self::Ecdsa } else { Self::Ed25519 }
    }

    /// Returns the kind that a guest needs if it boots with this kernel command line.
    pub(crate) fn for_kernel(cmdline: &str) -> Self {
        let is_fips = cmdline.split_whitespace().any(|argument| argument == "fips=1");
        if is_fips { Self::Ecdsa } else { Self::Ed25519 }
    }

    /// The algorithm's name in OpenSSH's file names and in cloud-init's configuration.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ed25519 => "ed25519",
            Self::Ecdsa => "ecdsa",
        }
    }

    pub(crate) fn algorithm(self) -> Algorithm {
        match self {
            Self::Ed25519 => Algorithm::Ed25519,
            Self::Ecdsa => Algorithm::Ecdsa { curve: EcdsaCurve::NistP256 },
        }
    }
}

/// A key pair. `Debug` shows the public half only.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "(KeyKind, String)", try_from = "(KeyKind, String)")]
pub(crate) struct KeyPair {
    private: Arc<PrivateKey>,
    private_openssh: String,
    public_openssh: String,
}

impl KeyPair {
    pub(crate) fn generate(kind: KeyKind, comment: &str) -> Result<Self> {
        let mut key = PrivateKey::random(&mut russh::keys::key::safe_rng(), kind.algorithm())
            .map_err(|e| Error::new(ErrorKind::Internal, "cannot generate a key pair").source(e))?;
        key.set_comment(comment);
        Self::from_key(key)
    }

    /// Reads a private key in OpenSSH's format. It must be of this kind, and without a passphrase.
    pub(crate) fn parse(kind: KeyKind, private_openssh: &str) -> Result<Self> {
        // Starting a VM reads the same key several times, and decoding takes milliseconds in a debug build.
        static LAST_PARSED: Mutex<Option<KeyPair>> = Mutex::new(None);
        let cached = unpoisoned(&LAST_PARSED).clone();
        // A key of the wrong kind must miss the cache, so that `decode` refuses it.
        if let Some(cached) = cached
            && cached.private_openssh == private_openssh
            && KeyKind::of(&cached.public_openssh) == kind
        {
            return Ok(cached);
        }

        let pair = Self::decode(kind, private_openssh)?;
        *unpoisoned(&LAST_PARSED) = Some(pair.clone());
        Ok(pair)
    }

    fn decode(kind: KeyKind, private_openssh: &str) -> Result<Self> {
        let damaged = |e| Error::new(ErrorKind::Io, "cannot read a private key").source(e);
        let key = PrivateKey::from_openssh(private_openssh)
            .map_err(|e| damaged(Box::<dyn std::error::Error + Send + Sync>::from(e)))?;
        if key.is_encrypted() {
            return Err(damaged("the key has a passphrase".into()));
        }
        if key.algorithm() != kind.algorithm() {
            let text = format!("{} is not {}", key.algorithm(), kind.algorithm());
            return Err(damaged(text.into()));
        }
        Self::from_key(key)
    }

    fn from_key(key: PrivateKey) -> Result<Self> {
        let cannot_encode = |e| Error::new(ErrorKind::Internal, "cannot encode a key").source(e);
        let private_openssh = key.to_openssh(LineEnding::LF).map_err(cannot_encode)?.to_string();
        let public_openssh = key.public_key().to_openssh().map_err(cannot_encode)?;
        Ok(Self { private: Arc::new(key), private_openssh, public_openssh })
    }

    /// The private key in the format that `ssh -i` reads, with its final newline.
    pub(crate) fn private_openssh(&self) -> String {
        self.private_openssh.clone()
    }

    /// The public key on one line, such as `ssh-ed25519 AAAA… comment`, without a newline.
    pub(crate) fn public_openssh(&self) -> String {
        self.public_openssh.clone()
    }

    pub(super) fn private(&self) -> Arc<PrivateKey> {
        self.private.clone()
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPair({})", self.public_openssh)
    }
}

/// Reads a public key in the one-line format.
pub(super) fn parse_public(public_openssh: &str) -> Result<PublicKey> {
    PublicKey::from_openssh(public_openssh)
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot read the pinned host key").source(e))
}

impl From<KeyPair> for (KeyKind, String) {
    fn from(pair: KeyPair) -> Self {
        (KeyKind::of(&pair.public_openssh), pair.private_openssh)
    }
}

impl TryFrom<(KeyKind, String)> for KeyPair {
    type Error = Error;

    fn try_from((kind, text): (KeyKind, String)) -> Result<Self> {
        Self::parse(kind, &text)
    }
}
