//! Finds QEMU's executable, and asks it for its version.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::executable;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::model::spec::Arch;
use crate::sys::packages::HostPackage;

/// Enterprise Linux ships only this QEMU, which runs guests of the host's architecture.
const QEMU_KVM: &str = "/usr/libexec/qemu-kvm";
/// The first version with `-netdev dgram`, which the switch (fleetbox's userspace network) needs.
const VERSION_MIN: Version = Version::new(7, 2, 0);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub major: u32,
    minor: u32,
    patch: u32,
}

impl Version {
    pub(super) const fn new(major: u32, minor: u32, patch: u32) -> Self {
        Self { major, minor, patch }
    }

    /// The release that this version is a stable update of.
    pub(super) fn series(self) -> Self {
        Self { patch: 0, ..self }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// Finds the QEMU for guests of `arch`.
///
/// Each guest architecture has its own QEMU executable, and `FLEETBOX_QEMU` names the one for the host's architecture.
/// If that file is unusable, no other replaces the user's choice. For another architecture, its directory is searched
/// first, so that both come from the same installation.
///
/// # Errors
/// [`ErrorKind::BackendUnavailable`] if there is none; [`ErrorKind::MonitorUnusable`] or [`ErrorKind::InvalidSetting`]
/// if it cannot be run.
pub(crate) fn program(arch: Arch) -> Result<PathBuf> {
    let name = format!("qemu-system-{arch}");
    let is_native = arch == Arch::host();
    // The process that starts QEMU has another working directory, so a relative path would not work there.
    let configured = env::path(env::QEMU).map(|path| std::path::absolute(&path).unwrap_or(path));

    if is_native && let Some(configured) = &configured {
        if let Err(reason) = executable::check(configured) {
            let message = format!("cannot use {}={}", env::QEMU, configured.display());
            return Err(Error::new(ErrorKind::InvalidSetting, message)
                .because(&reason)
                .hint(format!("point it at {name}, or unset it")));
        }
        return Ok(configured.clone());
    }

    let sibling = configured.map(|path| path.with_file_name(&name));
    let found = if let Some(sibling) = sibling
        && sibling.is_file()
    {
        sibling
    } else if let Some(installed) = executable::installed(&name) {
        installed
    } else if is_native && Path::new(QEMU_KVM).is_file() {
        PathBuf::from(QEMU_KVM)
    } else {
        return Err(not_installed(&name, arch));
    };
    executable::check(&found).map_err(|reason| cannot_run(&found, &reason))?;
    Ok(found)
}

fn not_installed(name: &str, arch: Arch) -> Error {
    let alternative = if arch == Arch::host() {
        format!(", or point {} at it", env::QEMU)
    } else {
        String::new()
    };
    Error::new(ErrorKind::BackendUnavailable, format!("cannot find {name} on PATH"))
        .hint(format!("{}{alternative}", HostPackage::Qemu(arch).hint()))
}

fn cannot_run(program: &Path, reason: &str) -> Error {
    Error::new(ErrorKind::MonitorUnusable, format!("cannot run {}", program.display()))
        .because(reason)
        .hint(format!(
            "install a working QEMU {VERSION_MIN} or newer, or point {} at one",
            env::QEMU
        ))
}

/// Runs the program to get its version. A successful result is cached for the life of the process.
pub(crate) async fn version(program: &Path) -> Result<Version> {
    static KNOWN: Mutex<BTreeMap<PathBuf, Version>> = Mutex::new(BTreeMap::new());
    if let Some(version) = unpoisoned(&KNOWN).get(program) {
        return Ok(*version);
    }
    let output =
        executable::version_text(program).await.map_err(|reason| cannot_run(program, &reason))?;
    let Some(version) = parse_version(&output) else {
        let first_line = output.lines().next().unwrap_or_default();
        let excerpt: String = first_line.chars().take(100).collect();
        let reason = format!("it does not report a QEMU version: --version prints {excerpt:?}");
        return Err(cannot_run(program, &reason));
    };
    unpoisoned(&KNOWN).insert(program.to_owned(), version);
    Ok(version)
}

/// Fails if QEMU is too old for the switch. A QEMU that reports no version passes, and can give its own error at the
/// start.
pub(crate) async fn check_min_version(program: &Path) -> Result<()> {
    match version(program).await {
        Ok(version) if version < VERSION_MIN => {
            Err(cannot_run(program, &format!("it is QEMU {version}, older than {VERSION_MIN}")))
        }
        _ => Ok(()),
    }
}

/// The version in a text such as `QEMU emulator version 7.2.22 (Debian …)`.
fn parse_version(output: &str) -> Option<Version> {
    let (_, rest) = output.split_once("QEMU emulator version ")?;
    let mut numbers = rest.split(|c: char| !c.is_ascii_digit()).map_while(|text| text.parse().ok());
    Some(Version::new(numbers.next()?, numbers.next()?, numbers.next().unwrap_or(0)))
}
