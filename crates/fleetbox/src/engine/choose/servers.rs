//! Finds the programs that provide a device to a VMM: swtpm for a TPM, and virtiofsd for a *live mount*, a host
//! directory that is shared with a running guest.

use std::path::{Path, PathBuf};

use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::packages::HostPackage;
use crate::sys::which::which;

/// Where distributions install virtiofsd outside of PATH.
const VIRTIOFSD: [&str; 2] = ["/usr/libexec/virtiofsd", "/usr/lib/virtiofsd"];

pub(crate) fn swtpm() -> Result<PathBuf> {
    which("swtpm").ok_or_else(|| {
        Error::new(ErrorKind::BackendUnavailable, "a TPM needs swtpm, which is not on PATH")
            .hint(HostPackage::Swtpm.hint())
    })
}

/// Finds a virtiofsd that can translate file owners between the host and the guest, as version 1.13 and later can. An
/// older one on PATH is skipped, so it does not hide a newer one elsewhere.
pub(crate) fn virtiofsd() -> Result<PathBuf> {
    let mut candidates = which("virtiofsd").into_iter().chain(VIRTIOFSD.map(PathBuf::from));
    candidates.find(|path| supports_uid_translation(path)).ok_or_else(|| {
        Error::new(ErrorKind::BackendUnavailable, "a live mount needs Linux and virtiofsd 1.13 or later")
            .hint("install your distribution's virtiofsd, run `cargo install virtiofsd`, or use a fixture instead")
    })
}

/// Checks for the `--translate-uid` option without running the program, by searching the executable for the option's
/// name.
fn supports_uid_translation(program: &Path) -> bool {
    let Ok(content) = std::fs::read(program) else { return false };
    memchr::memmem::find(&content, b"translate-uid").is_some()
}
