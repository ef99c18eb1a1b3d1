//! Owns the checksums that pin a download, and computing them. It must not know where the bytes come from.

use ring::digest::{Context, SHA256, SHA512};
use serde::Deserialize;

use crate::base::text::hex;

/// The checksum that a file must have, in lowercase hex.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Checksum {
    Sha256(String),
    /// The only kind that Debian publishes.
    Sha512(String),
}

impl Checksum {
    /// Reads the fragment of a URL: `sha256=` or `sha512=`, and the digits.
    pub(super) fn parse(fragment: &str) -> Option<Self> {
        let (kind, digits) = fragment.split_once('=')?;
        let digits = Some(digits.to_ascii_lowercase())
            .filter(|it| it.bytes().all(|b| b.is_ascii_hexdigit()))?;
        match (kind, digits.len()) {
            ("sha256", 64) => Some(Self::Sha256(digits)),
            ("sha512", 128) => Some(Self::Sha512(digits)),
            _ => None,
        }
    }

    /// The name of the kind, and the digits.
    pub(super) fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Sha256(digits) => ("sha256", digits),
            Self::Sha512(digits) => ("sha512", digits),
        }
    }
}

/// Computes a file's SHA-256, which is its identity in the cache, and the kind of checksum that pins it. ring's code is
/// assembly, so this is fast in a user's debug build, too.
pub(super) struct DownloadHasher {
    sha256: Context,
    sha512: Option<Context>,
}

impl DownloadHasher {
    pub(super) fn new(pinned: Option<&Checksum>) -> Self {
        let sha512 = matches!(pinned, Some(Checksum::Sha512(_))).then(|| Context::new(&SHA512));
        Self { sha256: Context::new(&SHA256), sha512 }
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        std::iter::once(&mut self.sha256)
            .chain(&mut self.sha512)
            .for_each(|hash| hash.update(bytes));
    }

    /// The SHA-256, and the checksum of the pinned kind.
    pub(super) fn finish(self) -> (String, Checksum) {
        let digits = |hash: Context| hex(hash.finish().as_ref());
        let sha256 = digits(self.sha256);
        let pinned =
            self.sha512.map_or(Checksum::Sha256(sha256.clone()), |it| Checksum::Sha512(digits(it)));
        (sha256, pinned)
    }
}
