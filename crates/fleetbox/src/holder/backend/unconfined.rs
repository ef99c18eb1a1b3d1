//! Owns the functions of `confine.rs` for systems where a VMM runs with the rights of the holder's user. It must not
//! start a VM.

use std::io;
use std::path::Path;

use rustix::fs::OFlags;

use super::server::ServedDevice;
use super::{Backend, BootPlan};
use crate::base::env;
use crate::sys::nofollow;
use crate::sys::system::limits::Limits;

/// `-sandbox` exists on Linux only.
pub(super) const QEMU_CONFINEMENT: [&str; 0] = [];

/// The limits of the VMM of this plan. This also creates the file that it writes the console to.
pub(super) fn for_vmm(
    plan: &BootPlan,
    program: &Path,
    directory: &Path,
    _memory: Option<&Path>,
) -> io::Result<Limits> {
    nofollow::open_file(&plan.console, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)?;
    let can_follow = plan.backend == Backend::Qemu && can_exit_with_parent(program)?;
    let arguments: &[&str] = if can_follow { &["-run-with", "exit-with-parent=on"] } else { &[] };
    Ok(Limits { arguments, core_files: env::vmm_core_files(), directory: directory.to_owned() })
}

/// The limits of a program that serves a device.
pub(super) fn for_server(
    _plan: &BootPlan,
    _program: &Path,
    served: ServedDevice<'_>,
) -> io::Result<Limits> {
    match served {
        ServedDevice::Tpm(state) => {
            Ok(Limits { arguments: &[], core_files: false, directory: state.to_owned() })
        }
        ServedDevice::Mount(mount) => {
            let why = format!("this system cannot confine a guest to {}", mount.host.display());
            Err(io::Error::new(io::ErrorKind::Unsupported, why))
        }
    }
}

/// Whether this QEMU can end with its holder, even if the warden is killed, too. Older ones refuse the option.
fn can_exit_with_parent(qemu: &Path) -> io::Result<bool> {
    #[expect(clippy::disallowed_methods, reason = "only QEMU knows its options")]
    let help = std::process::Command::new(qemu).arg("-help").output()?;
    Ok(String::from_utf8_lossy(&help.stdout).contains("exit-with-parent"))
}

pub(super) fn host_support() -> (Option<String>, bool) {
    (Some("this system cannot confine them".to_owned()), false)
}
