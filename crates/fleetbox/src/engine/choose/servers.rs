//! Owns finding the programs that serve a device to a VMM: swtpm and virtiofsd. It must not start them.

use std::path::PathBuf;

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

/// A virtiofsd that can translate the owners of files. Such a program has the name of the option in it.
pub(crate) fn virtiofsd() -> Result<PathBuf> {
    let translates = |path: &PathBuf| {
        std::fs::read(path)
            .is_ok_and(|program| memchr::memmem::find(&program, b"translate-uid").is_some())
    };
    which("virtiofsd").into_iter().chain(VIRTIOFSD.map(PathBuf::from)).find(translates).ok_or_else(|| {
        Error::new(ErrorKind::BackendUnavailable, "a live mount needs Linux and virtiofsd 1.13 or later")
            .hint("install your distribution's virtiofsd, run `cargo install virtiofsd`, or use a fixture instead")
    })
}
