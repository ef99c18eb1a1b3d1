//! Owns the executable that may use Virtualization.framework: a copy of the running one that is signed ad hoc, or one that
//! the user names. It must not change the running executable.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::OFlags;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console;
use crate::base::{env, timeouts};
use crate::model::spec::Arch;
use crate::model::vz::{ENTITLEMENT, VzReport};
use crate::store::paths::Paths;
use crate::store::whole::{half_made_dir, make_private_dir, write_atomic};
use crate::sys::reexec::{self, Invitation, Role};
use crate::sys::system::files::QUARANTINE;
use crate::sys::{fd, nofollow};

const ENTITLEMENTS: &str = include_str!("entitlements.plist");
const FILE: &str = "fleetbox-monitor";
/// Names the directory of the signed copy. A snapshot can only be restored by the VMM that saved it, so all executables
/// with this ID share one copy, and snapshots survive the rebuild of a test. Change it when the VMM's behavior changes.
const VMM_ID: &str = "ddf4d3da3680961d";

/// Numbers of `mach-o/loader.h`.
const MACH_O_64: u32 = 0xfeed_facf;
const HEADER_BYTES: u64 = 32;
const CODE_SIGNATURE: u32 = 0x1d;
/// A program has some dozen load commands, and its signature a hundredth of its size.
const COMMANDS_MAX: u32 = 4096;
const SIGNATURE_BYTES_MAX: u32 = 64 << 20;

/// The signed copy of `executable`. It is made now if there is none that `runs`: that of another project may need a library
/// which is gone.
pub(super) fn copy(
    paths: &Paths,
    executable: &Path,
    codesign: &Path,
    runs: fn(&Path) -> io::Result<()>,
) -> Result<PathBuf> {
    if crate::sys::user::invoking_uid().is_some() {
        let message = "refusing to run a VMM from another user's directory as root";
        return Err(
            Error::new(ErrorKind::BackendUnavailable, message).hint("run this without sudo")
        );
    }
    let dir = paths.vmm(&format!("vz-{VMM_ID}"));
    let signed = dir.join(FILE);
    let was_there = signed.is_file();
    if was_there && runs(&signed).is_ok() {
        return Ok(signed);
    }
    make_private_dir(&paths.vmms())?;
    let new = half_made_dir(&paths.vmms())?;
    let (program, entitlements) = (new.path().join(FILE), new.path().join("entitlements.plist"));
    write_atomic(&entitlements, ENTITLEMENTS.as_bytes())?;
    sign(executable, &program, &entitlements, codesign).and_then(|()| runs(&program)).map_err(
        |e| {
            Error::new(
                ErrorKind::BackendUnavailable,
                format!("cannot create a signed VMM from {}", executable.display()),
            )
            .source(e)
            .hint(format!("set {} to a signed fleetbox binary", env::HELPER))
        },
    )?;
    if was_there {
        nofollow::rename(&program, &signed).map_err(|e| Error::io("replace", &signed, e))?;
        return Ok(signed);
    }
    match nofollow::rename(new.path(), &dir) {
        Ok(()) => new.keep(),
        // Another process was faster.
        Err(_) if signed.is_file() => {}
        Err(e) => return Err(Error::io("create", &dir, e)),
    }
    Ok(signed)
}

/// Starts the program as a holder starts a VMM, without any environment, and waits for its greeting.
pub(super) fn greets(program: &Path) -> io::Result<()> {
    let Invitation { ours, theirs, variable } = Invitation::new(Role::Vmm)?;
    ours.set_read_timeout(Some(timeouts::VZ_ANSWER))?;
    let log = tempfile::tempfile()?;
    #[expect(clippy::disallowed_methods, reason = "only a start shows what the loader misses")]
    let mut command = Command::new(program);
    command.args(reexec::ARGUMENTS).env_clear().envs([variable]).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.try_clone()?);
    fd::inherit(&mut command, vec![theirs]);
    let mut child = command.spawn()?;
    drop(command);
    let first = serde_json::Deserializer::from_reader(ours.take(1024)).into_iter().next();
    child.kill()?;
    child.wait()?;
    if let Some(Ok(VzReport::Hello { .. })) = first {
        return Ok(());
    }
    let mut said = [0; 1024];
    let length = log.read_at(&mut said, 0)?;
    let why = format!("it does not start as a VMM: {}", console::harmless(&said[..length]));
    Err(io::Error::other(why.trim_end_matches([':', ' ', '\n'])))
}

fn sign(executable: &Path, copy: &Path, entitlements: &Path, codesign: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(copy, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
    io::copy(&mut File::open(executable)?, &mut file)?;
    file.set_permissions(PermissionsExt::from_mode(0o700))?;
    drop(file);
    #[expect(clippy::disallowed_methods, reason = "the system's own program signs")]
    let mut command = Command::new(codesign);
    command.args(["--force", "--sign", "-", "--entitlements"]).args([entitlements, copy]);
    let said = command.output()?;
    if !said.status.success() {
        let why = String::from_utf8_lossy(&said.stderr);
        return Err(io::Error::other(format!(
            "codesign failed with {}: {}",
            said.status,
            why.trim()
        )));
    }
    let signed = File::open(copy)?;
    check(&signed, Arch::host())?;
    signed.sync_all()
}

/// Checks the VMM that the user names, and removes the mark with which macOS refuses to run a download.
pub(super) fn accept(named: &Path, runs: fn(&Path) -> io::Result<()>) -> Result<PathBuf> {
    let accepted = File::open(named).and_then(|file| {
        check(&file, Arch::host())?;
        if rustix::fs::fgetxattr(&file, QUARANTINE, &mut [0; 1024]).is_ok() {
            rustix::fs::fremovexattr(&file, QUARANTINE)?;
        }
        let named = std::path::absolute(named)?;
        runs(&named).map(|()| named)
    });
    accepted.map_err(|e| {
        let message = format!("cannot use {}={} as the VMM", env::HELPER, named.display());
        Error::new(ErrorKind::InvalidSetting, message)
            .source(e)
            .hint("unset it, or point it at a fleetbox release binary for this Mac")
    })
}

/// Refuses a Mach-O file for another processor, or without the entitlement. Whether a signature is genuine, and whether
/// other files run, such as scripts and universal binaries, is left to the system.
fn check(program: &File, arch: Arch) -> io::Result<()> {
    let number = |at: u64| {
        let mut bytes = [0; 4];
        let read = program.read_exact_at(&mut bytes, at).map(|()| u32::from_le_bytes(bytes));
        read.map_err(|e| io::Error::new(e.kind(), format!("it is not a complete executable: {e}")))
    };
    if number(0)? != MACH_O_64 {
        return Ok(());
    }
    if number(4)? != processor(arch) {
        return Err(io::Error::other(format!("it is not built for {arch}")));
    }
    let mut at = HEADER_BYTES;
    for _ in 0..number(16)?.min(COMMANDS_MAX) {
        if number(at)? == CODE_SIGNATURE {
            let mut signature = vec![0; number(at + 12)?.min(SIGNATURE_BYTES_MAX) as usize];
            program.read_exact_at(&mut signature, number(at + 8)?.into())?;
            if signature.windows(ENTITLEMENT.len()).any(|part| part == ENTITLEMENT.as_bytes()) {
                return Ok(());
            }
        }
        at += u64::from(number(at + 4)?);
    }
    Err(io::Error::other(format!("it is not signed with the entitlement {ENTITLEMENT}")))
}

/// The numbers of `mach/machine.h`.
fn processor(arch: Arch) -> u32 {
    match arch {
        Arch::X86_64 => 0x0100_0007,
        Arch::Aarch64 => 0x0100_000c,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::digest::Sha256;
    use crate::base::text::hex;

    /// A file with two load commands and this signature. Like every real one, it has the entitlement's name as data.
    fn program(dir: &Path, processor: u32, signature: &str) -> PathBuf {
        let header = [MACH_O_64, processor, 0, 2, 2, 24, 0, 0];
        let commands = [0x1b, 8, CODE_SIGNATURE, 16, 56, signature.len() as u32];
        let numbers = header.into_iter().chain(commands).flat_map(u32::to_le_bytes);
        let bytes: Vec<u8> = numbers.chain(signature.bytes()).chain(ENTITLEMENT.bytes()).collect();
        std::fs::write(dir.join("program"), bytes).unwrap();
        dir.join("program")
    }

    #[test]
    fn a_change_to_the_vmm_does_not_go_unnoticed() {
        let sources = [
            ENTITLEMENTS,
            include_str!("../../holder/backend/vz/process.rs"),
            include_str!("../../model/vz.rs"),
            include_str!("../../sys/macos/virtualization/mod.rs"),
            include_str!("../../sys/macos/virtualization/devices.rs"),
        ];
        let lines = sources.iter().flat_map(|source| source.lines()).map(str::trim);
        let code: String = lines.filter(|line| !line.starts_with("//")).collect();
        assert_eq!(
            hex(&Sha256::digest(code)[..8]),
            "0347c932f019f5ee",
            "the VMM's code has changed: update this digest, and `VMM_ID` too if the VMM behaves differently"
        );
    }

    #[test]
    fn a_named_vmm_is_refused_for_what_it_lacks() {
        let (dir, own) = (tempfile::tempdir().unwrap(), processor(Arch::host()));
        let why = |path: &Path| accept(path, |_| Ok(())).unwrap_err().report();
        assert!(why(&program(dir.path(), own, "by the linker")).contains("not signed with"));
        assert!(why(&program(dir.path(), 18, ENTITLEMENTS)).contains("not built for"));
        assert!(why(&dir.path().join("none")).contains("No such file"));
        let good = program(dir.path(), own, ENTITLEMENTS);
        assert_eq!(accept(&good, |_| Ok(())).unwrap(), good);
        File::options().write(true).open(&good).unwrap().set_len(42).unwrap();
        assert!(why(&good).contains("not a complete executable"));
    }

    #[test]
    fn a_named_vmm_leaves_quarantine() {
        let dir = tempfile::tempdir().unwrap();
        let good = program(dir.path(), processor(Arch::host()), ENTITLEMENTS);
        if rustix::fs::setxattr(&good, QUARANTINE, b"0081;", rustix::fs::XattrFlags::empty())
            .is_err()
        {
            return crate::base::skip::skipped("this file system has no extended attributes");
        }
        accept(&good, |_| Ok(())).unwrap();
        rustix::fs::getxattr(&good, QUARANTINE, &mut [0; 64]).unwrap_err();
    }

    #[test]
    fn a_copy_is_signed_once_and_kept_only_with_the_entitlement() {
        let (dir, own) = (tempfile::tempdir().unwrap(), processor(Arch::host()));
        let paths = Paths::at(dir.path()).unwrap();
        let made = |signature, codesign| {
            copy(&paths, &program(dir.path(), own, signature), Path::new(codesign), |_| Ok(()))
        };
        if crate::sys::user::invoking_uid().is_some() {
            return assert!(made("", "true").unwrap_err().report().contains("without sudo"));
        }
        assert!(made("", "false").unwrap_err().report().contains("codesign failed"));
        assert!(made("", "true").unwrap_err().report().contains("not signed with"));
        assert_eq!(std::fs::read_dir(paths.vmms()).unwrap().count(), 0);
        assert_eq!(made(ENTITLEMENTS, "true").unwrap(), made("", "false").unwrap());
    }

    #[test]
    fn a_copy_that_does_not_start_is_not_kept() {
        if crate::sys::user::invoking_uid().is_some() {
            return crate::base::skip::skipped("no monitor is signed under sudo");
        }
        greets(&std::env::current_exe().unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (paths, script) = (Paths::at(dir.path()).unwrap(), dir.path().join("script"));
        let made = |library: &str| {
            let hello = r#"echo '{"report":"hello","wire":2,"version":""}' >&3; cat <&3"#;
            let library = dir.path().join(library);
            std::fs::write(&script, format!("#!/bin/sh\n. '{}'\n{hello}", library.display()))
                .unwrap();
            copy(&paths, &script, Path::new("true"), greets)
        };
        assert!(made("first.dylib").unwrap_err().report().contains("first.dylib"));
        std::fs::write(dir.path().join("first.dylib"), "").unwrap();
        let kept = made("first.dylib").unwrap();
        std::fs::rename(dir.path().join("first.dylib"), dir.path().join("second.dylib")).unwrap();
        assert_eq!(made("second.dylib").unwrap(), kept);
        greets(&kept).unwrap();
    }
}
