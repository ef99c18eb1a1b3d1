//! Parses the checksum that a download must have, and computes the actual checksum while the bytes arrive.

use ring::digest::{Context, SHA256, SHA512};
use serde::Deserialize;

use crate::base::text::hex;

/// A file's checksum, in lowercase hex.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Checksum {
    Sha256(String),
    /// The only kind that Debian publishes.
    Sha512(String),
}

impl Checksum {
    /// Parses a URL fragment of the form `sha256=DIGITS` or `sha512=DIGITS`.
    pub(super) fn parse(fragment: &str) -> Option<Self> {
        let (algorithm, digits) = fragment.split_once('=')?;
        if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let digits = digits.to_ascii_lowercase();
        match (algorithm, digits.len()) {
            ("sha256", 64) => Some(Self::Sha256(digits)),
            ("sha512", 128) => Some(Self::Sha512(digits)),
            _ => None,
        }
    }

    /// Returns the algorithm's name and the hex digits.
    pub(super) fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Sha256(digits) => ("sha256", digits),
            Self::Sha512(digits) => ("sha512", digits),
        }
    }
}

/// Hashes a download in one pass. It always computes the SHA-256, which identifies the content in the cache, and adds
/// the SHA-512 if the expected checksum is of that kind.
///
/// ring's hash functions are written in assembly, so they are fast even in a user's debug build.
pub(super) struct DownloadHasher {
    sha256: Context,
    sha512: Option<Context>,
}

impl DownloadHasher {
    pub(super) fn new(expected: Option<&Checksum>) -> Self {
        let sha512 = match expected {
            Some(Checksum::Sha512(_)) => Some(Context::new(&SHA512)),
            Some(Checksum::Sha256(_)) | None => None,
        };
        Self { sha256: Context::new(&SHA256), sha512 }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.sha256.update(bytes);
        if let Some(sha512) = &mut self.sha512 {
            sha512.update(bytes);
        }
    }

    /// Returns the SHA-256 in hex, and the checksum to compare with the expected one.
    pub(super) fn finish(self) -> (String, Checksum) {
        let sha256 = hex(self.sha256.finish().as_ref());
        let checksum = match self.sha512 {
            Some(sha512) => Checksum::Sha512(hex(sha512.finish().as_ref())),
            None => Checksum::Sha256(sha256.clone()),
        };
        (sha256, checksum)
    }
}
