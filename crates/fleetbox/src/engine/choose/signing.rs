//! Provides the executable that runs as the VMM of the `vz` backend.
//!
//! macOS only lets a program use Virtualization.framework if its code signature grants an *entitlement*, and a test
//! binary has none. So fleetbox signs a copy of the running executable ad hoc (without a certificate), or checks a signed
//! binary that the user names. The running executable itself is never changed.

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
use crate::store::whole::{create_staging_dir, make_private_dir, write_atomic};
use crate::sys::reexec::{self, Invitation, Role};
use crate::sys::system::files::QUARANTINE;
use crate::sys::{fd, nofollow};

const ENTITLEMENTS: &str = include_str!("entitlements.plist");
const FILE: &str = "fleetbox-monitor";
/// Names the directory of the signed copy. A snapshot can only be restored by the VMM that saved it, so all executables
/// with this ID share one copy, and snapshots survive the rebuild of a test. Change it when the VMM's behavior changes.
const VMM_ID: &str = "ddf4d3da3680961d";

// The layout of a 64-bit Mach-O file, from `mach-o/loader.h`. Load commands follow the header, and each starts with its
// type and size. The command `LC_CODE_SIGNATURE` says where in the file the signature is.
const MACH_O_64: u32 = 0xfeed_facf;
const HEADER_CPU_TYPE: u64 = 4;
const HEADER_COMMAND_COUNT: u64 = 16;
const HEADER_BYTES: u64 = 32;
const COMMAND_SIZE: u64 = 4;
const CODE_SIGNATURE: u32 = 0x1d;
const SIGNATURE_OFFSET: u64 = 8;
const SIGNATURE_SIZE: u64 = 12;

/// A real program has a few dozen load commands.
const COMMANDS_MAX: u32 = 4096;
/// A real signature is about a hundredth of the program's size.
const SIGNATURE_BYTES_MAX: u32 = 64 << 20;

/// Returns the shared signed copy, and creates it from `executable` if necessary.
///
/// `try_start` tests whether a program starts. An existing copy may not: it can come from another project, and need a
/// library that has since been removed. Such a copy is replaced.
pub(super) fn copy(
    paths: &Paths,
    executable: &Path,
    codesign: &Path,
    try_start: fn(&Path) -> io::Result<()>,
) -> Result<PathBuf> {
    // Under sudo, the state directory belongs to the invoking user, who could replace the copy that root then runs.
    if crate::sys::user::invoking_uid().is_some() {
        let message = "refusing to run a VMM from another user's directory as root";
        return Err(
            Error::new(ErrorKind::BackendUnavailable, message).hint("run this without sudo")
        );
    }
    let dir = paths.vmm(&format!("vz-{VMM_ID}"));
    let signed = dir.join(FILE);
    let has_copy = signed.is_file();
    if has_copy && try_start(&signed).is_ok() {
        return Ok(signed);
    }

    // Sign and test the copy in a temporary directory, so that other processes never see an unusable one.
    make_private_dir(&paths.vmms())?;
    let staging = create_staging_dir(&paths.vmms())?;
    let program = staging.path().join(FILE);
    let entitlements = staging.path().join("entitlements.plist");
    write_atomic(&entitlements, ENTITLEMENTS.as_bytes())?;
    let signing = sign(executable, &program, &entitlements, codesign);
    signing.and_then(|()| try_start(&program)).map_err(|e| {
        Error::new(
            ErrorKind::BackendUnavailable,
            format!("cannot create a signed VMM from {}", executable.display()),
        )
        .source(e)
        .hint(format!("set {} to a signed fleetbox binary", env::HELPER))
    })?;

    // A directory cannot be renamed over one that contains files, so if there is an old copy, only the file is
    // replaced.
    if has_copy {
        nofollow::rename(&program, &signed).map_err(|e| Error::io("replace", &signed, e))?;
        return Ok(signed);
    }
    match nofollow::rename(staging.path(), &dir) {
        Ok(()) => staging.keep(),
        // Another process was faster.
        Err(_) if signed.is_file() => {}
        Err(e) => return Err(Error::io("create", &dir, e)),
    }
    Ok(signed)
}

/// Tests that `program` works as a VMM: starts it without any environment, as the process that runs a cluster would,
/// and waits for its first message. On failure, the error contains the start of the program's standard error.
pub(super) fn greets(program: &Path) -> io::Result<()> {
    let Invitation { ours, theirs, variable } = Invitation::new(Role::Vmm)?;
    ours.set_read_timeout(Some(timeouts::VZ_ANSWER))?;
    let log = tempfile::tempfile()?;
    #[expect(clippy::disallowed_methods, reason = "only a real start reveals a missing library")]
    let mut command = Command::new(program);
    command.args(reexec::ARGUMENTS).env_clear().envs([variable]).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.try_clone()?);
    fd::inherit(&mut command, vec![theirs]);
    let mut child = command.spawn()?;
    // The command still holds the child's end of the socket, which would keep the read below from seeing the child exit.
    drop(command);

    let first = serde_json::Deserializer::from_reader(ours.take(1024)).into_iter().next();
    // Only the first message matters, so the child is stopped whatever it sent.
    child.kill()?;
    child.wait()?;
    if let Some(Ok(VzReport::Hello { .. })) = first {
        return Ok(());
    }

    let mut stderr = [0; 1024];
    let length = log.read_at(&mut stderr, 0)?;
    let message = format!("it does not start as a VMM: {}", console::harmless(&stderr[..length]));
    Err(io::Error::other(message.trim_end_matches([':', ' ', '\n'])))
}

fn sign(executable: &Path, copy: &Path, entitlements: &Path, codesign: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(copy, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
    io::copy(&mut File::open(executable)?, &mut file)?;
    file.set_permissions(PermissionsExt::from_mode(0o700))?;
    drop(file);

    #[expect(clippy::disallowed_methods, reason = "signing is left to the system's codesign")]
    let mut command = Command::new(codesign);
    command.args(["--force", "--sign", "-", "--entitlements"]).args([entitlements, copy]);
    let output = command.output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "codesign failed with {}: {}",
            output.status,
            stderr.trim()
        )));
    }

    let signed = File::open(copy)?;
    check(&signed, Arch::host())?;
    signed.sync_all()
}

/// Checks a VMM that the user has named, and returns its absolute path. Removes the quarantine attribute, because macOS
/// refuses to run a downloaded file that has it.
pub(super) fn accept(named: &Path, try_start: fn(&Path) -> io::Result<()>) -> Result<PathBuf> {
    let accepted = File::open(named).and_then(|file| {
        check(&file, Arch::host())?;
        if rustix::fs::fgetxattr(&file, QUARANTINE, &mut [0; 1024]).is_ok() {
            rustix::fs::fremovexattr(&file, QUARANTINE)?;
        }
        let absolute = std::path::absolute(named)?;
        try_start(&absolute)?;
        Ok(absolute)
    });
    accepted.map_err(|e| {
        let message = format!("cannot use {}={} as the VMM", env::HELPER, named.display());
        Error::new(ErrorKind::InvalidSetting, message)
            .source(e)
            .hint("unset it, or point it at a fleetbox release binary for this Mac")
    })
}

/// Refuses a Mach-O file that is built for another processor or lacks the entitlement. macOS itself decides whether the
/// signature is genuine, and whether other kinds of files, such as scripts and universal binaries, can run.
fn check(program: &File, arch: Arch) -> io::Result<()> {
    let read_u32 = |offset: u64| {
        let mut bytes = [0; 4];
        let read = program.read_exact_at(&mut bytes, offset).map(|()| u32::from_le_bytes(bytes));
        read.map_err(|e| io::Error::new(e.kind(), format!("it is not a complete executable: {e}")))
    };
    if read_u32(0)? != MACH_O_64 {
        return Ok(());
    }
    if read_u32(HEADER_CPU_TYPE)? != processor(arch) {
        return Err(io::Error::other(format!("it is not built for {arch}")));
    }

    // Every fleetbox binary contains the entitlement's name as ordinary data, so only the signature is searched for it.
    let mut command = HEADER_BYTES;
    for _ in 0..read_u32(HEADER_COMMAND_COUNT)?.min(COMMANDS_MAX) {
        if read_u32(command)? == CODE_SIGNATURE {
            let size = read_u32(command + SIGNATURE_SIZE)?.min(SIGNATURE_BYTES_MAX);
            let mut signature = vec![0; size as usize];
            let offset = read_u32(command + SIGNATURE_OFFSET)?;
            program.read_exact_at(&mut signature, offset.into())?;
            if signature.windows(ENTITLEMENT.len()).any(|part| part == ENTITLEMENT.as_bytes()) {
                return Ok(());
            }
        }
        command += u64::from(read_u32(command + COMMAND_SIZE)?);
    }
    Err(io::Error::other(format!("it is not signed with the entitlement {ENTITLEMENT}")))
}

/// The Mach-O CPU type, from `mach/machine.h`.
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
            "a5ead20fd00e4e8c",
            "the VMM's code has changed: update this digest, and `VMM_ID` too if the VMM behaves differently"
        );
    }

    #[test]
    fn a_named_vmm_is_refused_for_what_it_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let own = processor(Arch::host());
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
        let dir = tempfile::tempdir().unwrap();
        let own = processor(Arch::host());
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
            return crate::base::skip::skipped("no VMM is signed under sudo");
        }
        greets(&std::env::current_exe().unwrap()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(dir.path()).unwrap();
        let script = dir.path().join("script");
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
