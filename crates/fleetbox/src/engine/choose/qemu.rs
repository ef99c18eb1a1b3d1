//! Owns finding QEMU's executable, and its version. It must not start a VM with it.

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

/// Enterprise Linux has only this QEMU, for guests of the host's architecture.
const QEMU_KVM: &str = "/usr/libexec/qemu-kvm";
/// The first version with `-netdev dgram`, which a switch needs.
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

/// The QEMU for guests of `arch`: the one that `FLEETBOX_QEMU` names or that is beside it, else the installed one.
///
/// # Errors
/// [`ErrorKind::BackendUnavailable`] if there is none; [`ErrorKind::MonitorUnusable`] or [`ErrorKind::InvalidSetting`]
/// if it cannot be run.
pub(crate) fn program(arch: Arch) -> Result<PathBuf> {
    let (name, is_native) = (format!("qemu-system-{arch}"), arch == Arch::host());
    let named = env::path(env::QEMU).map(|named| std::path::absolute(&named).unwrap_or(named));
    if let Some(named) = named.clone().filter(|_| is_native) {
        return executable::check(&named).map(|()| named.clone()).map_err(|why| {
            let message = format!("cannot use {}={}", env::QEMU, named.display());
            Error::new(ErrorKind::InvalidSetting, message)
                .because(&why)
                .hint(format!("point it at {name}, or unset it"))
        });
    }
    let beside = named.map(|named| named.with_file_name(&name)).filter(|file| file.is_file());
    let packaged = || Some(PathBuf::from(QEMU_KVM)).filter(|file| is_native && file.is_file());
    let found = beside.or_else(|| executable::installed(&name)).or_else(packaged);
    let found = found.ok_or_else(|| not_installed(&name, arch))?;
    executable::check(&found).map_err(|why| cannot_run(&found, &why))?;
    Ok(found)
}

fn not_installed(name: &str, arch: Arch) -> Error {
    let named = if arch == Arch::host() {
        format!(", or point {} at it", env::QEMU)
    } else {
        String::new()
    };
    Error::new(ErrorKind::BackendUnavailable, format!("cannot find {name} on PATH"))
        .hint(format!("{}{named}", HostPackage::Qemu(arch).hint()))
}

fn cannot_run(program: &Path, why: &str) -> Error {
    Error::new(ErrorKind::MonitorUnusable, format!("cannot run {}", program.display()))
        .because(why)
        .hint(format!(
            "install a working QEMU {VERSION_MIN} or newer, or point {} at one",
            env::QEMU
        ))
}

/// Asks the program for its version, and remembers an answer.
pub(crate) async fn version(program: &Path) -> Result<Version> {
    static KNOWN: Mutex<BTreeMap<PathBuf, Version>> = Mutex::new(BTreeMap::new());
    if let Some(version) = unpoisoned(&KNOWN).get(program) {
        return Ok(*version);
    }
    let said = executable::version_text(program).await.map_err(|why| cannot_run(program, &why))?;
    let Some(version) = parse_version(&said) else {
        let first_line = said.lines().next().unwrap_or_default();
        let shown: String = first_line.chars().take(100).collect();
        let why = format!("it does not report a QEMU version: --version prints {shown:?}");
        return Err(cannot_run(program, &why));
    };
    unpoisoned(&KNOWN).insert(program.to_owned(), version);
    Ok(version)
}

/// Refuses a QEMU that reports too old a version. One that reports none fails when it is started, in its own words.
pub(crate) async fn check_min_version(program: &Path) -> Result<()> {
    match version(program).await {
        Ok(version) if version < VERSION_MIN => {
            Err(cannot_run(program, &format!("it is QEMU {version}, older than {VERSION_MIN}")))
        }
        _ => Ok(()),
    }
}

/// The version in a text such as `QEMU emulator version 7.2.22 (Debian …)`.
fn parse_version(said: &str) -> Option<Version> {
    let (_, rest) = said.split_once("QEMU emulator version ")?;
    let mut numbers = rest.split(|c: char| !c.is_ascii_digit()).map_while(|it| it.parse().ok());
    Some(Version::new(numbers.next()?, numbers.next()?, numbers.next().unwrap_or(0)))
}
