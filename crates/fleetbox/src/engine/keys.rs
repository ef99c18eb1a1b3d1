//! Stores the SSH keys with which fleetbox logs in to its guests.
//!
//! A state directory has one *installation key* of each key type, shared by all its VMs. `~/.ssh` is never touched.

use std::path::Path;
use std::sync::Arc;

use crate::base::error::{Error, ErrorKind, Result};
use crate::model::record::VmRecord;
use crate::ssh::keys::{KeyKind, KeyPair};
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_atomic};

/// The comment of the installation's key, which appears in a guest's `authorized_keys`.
const INSTALLATION_COMMENT: &str = "fleetbox";

/// Returns the installation key of this type, and generates it on first use. Concurrent processes all get the same key.
///
/// A key file that exists but cannot be read is an error. It is never replaced, because existing guests would not
/// accept a new key.
pub(crate) fn installation_key(paths: &Paths, kind: KeyKind) -> Result<Arc<KeyPair>> {
    let path = paths.key(kind.name());
    if let Some(pair) = read_private_key(kind, &path)? {
        return restore_public_key(&path, pair);
    }

    // Look again under the lock, because another process may have generated the key in the meantime.
    make_private_dir(&paths.keys())?;
    let _lock = crate::store::lock::lock_briefly(&paths.key_lock())?;
    if let Some(pair) = read_private_key(kind, &path)? {
        return restore_public_key(&path, pair);
    }

    let pair = KeyPair::generate(kind, INSTALLATION_COMMENT)?;
    write_atomic(&path, pair.private_openssh().as_bytes())?;
    restore_public_key(&path, pair)
}

/// The public key that this installation logs in to the VM with. It has the type of the VM's host key, which was chosen
/// to suit the guest: Ed25519, or ECDSA for a guest that may be in FIPS mode.
pub(crate) fn login_key(root: &Path, vm: &VmRecord) -> Result<String> {
    Ok(installation_key(&Paths::at(root)?, KeyKind::of(&vm.host_key))?.public_openssh())
}

/// Writes the `.pub` file if it is missing, and returns the pair. Every use checks this, because a process may have
/// died after writing only the private key.
fn restore_public_key(path: &Path, pair: KeyPair) -> Result<Arc<KeyPair>> {
    let public = path.with_extension("pub");
    if !public.exists() {
        write_atomic(&public, format!("{}\n", pair.public_openssh()).as_bytes())?;
    }
    Ok(Arc::new(pair))
}

fn read_private_key(kind: KeyKind, path: &Path) -> Result<Option<KeyPair>> {
    let Some(bytes) = optional::read(path)? else { return Ok(None) };
    let text = String::from_utf8(bytes).map_err(|e| unusable_key(path, e))?;
    KeyPair::parse(kind, &text).map(Some).map_err(|e| unusable_key(path, e))
}

fn unusable_key(path: &Path, cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::new(ErrorKind::StateRoot, format!("cannot use the private key {}", path.display()))
        .hint("restore the file: VMs created with this key are unreachable without it. If you no longer need \
            them, delete the file and fleetbox will generate a new key")
        .source(cause)
}

/// Formats a `known_hosts` line that pins this host key for these names.
pub(crate) fn known_hosts_line(names: &[&str], public_openssh: &str) -> String {
    // The comment is left out: it is not needed, and may contain anything.
    let key: Vec<&str> = public_openssh.split_whitespace().take(2).collect();
    format!("{} {}", names.join(","), key.join(" "))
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
        assert_eq!(
            installation_key(&paths, kind).unwrap().private_openssh(),
            pair.private_openssh()
        );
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
