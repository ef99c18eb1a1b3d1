//! Owns key pairs: those of this installation on disk, and the formats of sshd, ssh and `known_hosts`. It must
//! never touch `~/.ssh`, and never replace a key that it cannot read.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use russh::keys::ssh_key::LineEnding;
use russh::keys::{Algorithm, EcdsaCurve, PrivateKey, PublicKey};

use crate::base::error::{Error, ErrorKind, Result};
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};

/// The comment of the installation's key, which appears in a guest's `authorized_keys`.
const INSTALLATION_COMMENT: &str = "fleetbox";

/// What kind of keys a guest and its callers use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum KeyKind {
    #[default]
    Ed25519,
    /// For guests in FIPS mode: their policy refuses Ed25519 (crypto-policies(7), FIPS).
    Ecdsa,
}

impl KeyKind {
    /// The kind of a public key in the one-line format.
    pub(crate) fn of(public_openssh: &str) -> Self {
        if public_openssh.starts_with("ecdsa-") { Self::Ecdsa } else { Self::Ed25519 }
    }

    /// The kind for a guest whose kernel has these arguments.
    pub(crate) fn for_kernel(cmdline: &str) -> Self {
        let is_fips = cmdline.split_whitespace().any(|argument| argument == "fips=1");
        if is_fips { Self::Ecdsa } else { Self::Ed25519 }
    }

    /// The name in the files of OpenSSH and in the configuration of cloud-init.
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
pub(crate) struct KeyPair {
    private: Arc<PrivateKey>,
    private_openssh: String,
    public_openssh: String,
}

impl KeyPair {
    pub(crate) fn generate(kind: KeyKind, comment: &str) -> Result<Self> {
        let mut key = PrivateKey::random(&mut russh::keys::key::safe_rng(), kind.algorithm())
            .map_err(|e| Error::new(ErrorKind::Internal, "cannot make a key pair").source(e))?;
        key.set_comment(comment);
        Self::from_key(key)
    }

    /// Reads a private key in OpenSSH's format. It must be of this kind, and without a passphrase.
    pub(crate) fn parse(kind: KeyKind, private_openssh: &str) -> Result<Self> {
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
        let encode = |e| Error::new(ErrorKind::Internal, "cannot encode a key").source(e);
        let private_openssh = key.to_openssh(LineEnding::LF).map_err(encode)?.to_string();
        let public_openssh = key.public_key().to_openssh().map_err(encode)?;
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

/// The key pair of this installation for guests with this kind of keys. It is made at the first use. Several processes may call this at once; all get
/// the same pair. If the file exists but cannot be read, that is an error: with a new key, the existing guests could
/// not be reached any more.
pub(crate) fn installation_key(paths: &Paths, kind: KeyKind) -> Result<Arc<KeyPair>> {
    let path = paths.key(kind.name());
    if let Some(pair) = read(kind, &path)? {
        return complete(&path, pair);
    }
    make_private_dir(&paths.keys())?;
    let _lock = crate::store::lock::lock_briefly(&paths.key_lock())?;
    if let Some(pair) = read(kind, &path)? {
        return complete(&path, pair);
    }
    let pair = KeyPair::generate(kind, INSTALLATION_COMMENT)?;
    write_atomic(&path, pair.private_openssh.as_bytes())?;
    complete(&path, pair)
}

/// Writes the public key if a process died after it wrote the private key.
fn complete(path: &Path, pair: KeyPair) -> Result<Arc<KeyPair>> {
    let public = path.with_extension("pub");
    if !public.exists() {
        write_atomic(&public, format!("{}\n", pair.public_openssh).as_bytes())?;
    }
    Ok(Arc::new(pair))
}

fn read(kind: KeyKind, path: &Path) -> Result<Option<KeyPair>> {
    let Some(bytes) = optional::read(path)? else { return Ok(None) };
    let text = String::from_utf8(bytes).map_err(|e| unusable(path, e))?;
    KeyPair::parse(kind, &text).map(Some).map_err(|e| unusable(path, e))
}

fn unusable(path: &Path, cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::new(ErrorKind::StateRoot, format!("cannot use the private key {}", path.display()))
        .hint("restore the file: VMs that were made with this key cannot be reached without it. To give them up, delete the file, and fleetbox makes a new key")
        .source(cause)
}

/// One line of a `known_hosts` file, which says that these names have this host key.
pub(crate) fn known_hosts_line(names: &[&str], public_openssh: &str) -> String {
    // The comment is left out: it is not needed, and may contain anything.
    let key: Vec<&str> = public_openssh.split_whitespace().take(2).collect();
    format!("{} {}", names.join(","), key.join(" "))
}

/// Reads a public key in the one-line format.
pub(super) fn parse_public(public_openssh: &str) -> Result<PublicKey> {
    PublicKey::from_openssh(public_openssh)
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot read the pinned host key").source(e))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn home() -> (tempfile::TempDir, Paths) {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(&dir.path().join("home")).unwrap();
        (dir, paths)
    }

    #[test]
    fn the_key_is_made_once_private_and_read_back() {
        let (_dir, paths) = home();
        let first = installation_key(&paths, KeyKind::Ed25519).unwrap();
        let second = installation_key(&paths, KeyKind::Ed25519).unwrap();
        assert_eq!(first.private_openssh(), second.private_openssh());
        for path in [paths.key("ed25519"), paths.key("ed25519").with_extension("pub")] {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert!(first.public_openssh().starts_with("ssh-ed25519 AAAA"));
        assert!(first.public_openssh().ends_with(" fleetbox"));
    }

    #[test]
    fn a_guest_in_fips_mode_has_keys_that_its_policy_accepts() {
        let (_dir, paths) = home();
        let kind = KeyKind::for_kernel("root=UUID=1 ro fips=1");
        let pair = installation_key(&paths, kind).unwrap();
        assert!(pair.public_openssh().starts_with("ecdsa-sha2-nistp256 AAAA"));
        assert_eq!(KeyKind::of(&pair.public_openssh()), kind);
        assert_eq!(installation_key(&paths, kind).unwrap().private(), pair.private());
        for other in ["", "ro nofips=1 fips=0"] {
            assert_eq!(KeyKind::for_kernel(other), KeyKind::Ed25519);
        }
    }

    #[test]
    fn a_race_yields_one_key() {
        let (_dir, paths) = home();
        let keys: Vec<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8)
                .map(|_| {
                    scope.spawn(|| {
                        installation_key(&paths, KeyKind::Ed25519).unwrap().private_openssh()
                    })
                })
                .collect();
            threads.into_iter().map(|t| t.join().unwrap()).collect()
        });
        assert!(keys.iter().all(|k| *k == keys[0]));
    }

    #[test]
    fn a_damaged_key_is_an_error_and_stays() {
        let (_dir, paths) = home();
        make_private_dir(&paths.keys()).unwrap();
        for damage in [&b"not a key\n"[..], b"\xff\xfe", b""] {
            std::fs::write(paths.key("ed25519"), damage).unwrap();
            let error = installation_key(&paths, KeyKind::Ed25519).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::StateRoot);
            assert!(error.report().contains("id_ed25519"));
            assert_eq!(std::fs::read(paths.key("ed25519")).unwrap(), damage);
        }
    }

    #[test]
    fn a_lost_public_half_is_written_again() {
        let (_dir, paths) = home();
        let pair = installation_key(&paths, KeyKind::Ed25519).unwrap();
        std::fs::remove_file(paths.key("ed25519").with_extension("pub")).unwrap();
        installation_key(&paths, KeyKind::Ed25519).unwrap();
        let text = std::fs::read_to_string(paths.key("ed25519").with_extension("pub")).unwrap();
        assert_eq!(text, format!("{}\n", pair.public_openssh()));
    }

    #[test]
    fn ssh_keygen_reads_what_is_written() {
        let (_dir, paths) = home();
        let pair = installation_key(&paths, KeyKind::Ed25519).unwrap();
        let output = match std::process::Command::new("ssh-keygen")
            .arg("-y")
            .arg("-f")
            .arg(paths.key("ed25519"))
            .output()
        {
            Ok(output) => output,
            // Some hosts have no ssh-keygen. `parse` checks the format as well.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return,
            Err(e) => panic!("{e}"),
        };
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), pair.public_openssh());
    }

    #[test]
    fn known_hosts_has_names_and_key_without_the_comment() {
        assert_eq!(
            known_hosts_line(&["web", "10.0.0.2"], "ssh-ed25519 AAAAx some one"),
            "web,10.0.0.2 ssh-ed25519 AAAAx"
        );
    }
}
