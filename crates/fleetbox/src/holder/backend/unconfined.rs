//! Replaces the `confine` module on systems other than Linux, where fleetbox has no sandbox for VMMs.
//!
//! A VMM runs there with all the rights of its parent, the holder (the process that runs a cluster's VMs). These
//! functions only choose its working directory, whether it may dump core, and whether it exits with the holder. They
//! start no VM.

use std::io;
use std::path::Path;

use rustix::fs::OFlags;

use super::server::ServedDevice;
use super::{Backend, BootPlan};
use crate::base::env;
use crate::sys::nofollow;
use crate::sys::system::limits::Limits;

/// Empty, because QEMU's `-sandbox` option only exists on Linux.
pub(super) const QEMU_CONFINEMENT: [&str; 0] = [];

/// Returns the process settings for the plan's VMM. As on Linux, this also creates the console file.
pub(super) fn for_vmm(
    plan: &BootPlan,
    program: &Path,
    directory: &Path,
    _memory: Option<&Path>,
) -> io::Result<Limits> {
    nofollow::open_file(&plan.console, OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND)?;
    let exits_with_holder = plan.backend == Backend::Qemu && can_exit_with_parent(program)?;
    let arguments: &[&str] =
        if exits_with_holder { &["-run-with", "exit-with-parent=on"] } else { &[] };
    Ok(Limits { arguments, core_files: env::vmm_core_files(), directory: directory.to_owned() })
}

/// Returns the process settings for a device server. A live mount, which shares a host directory with the guest, is
/// refused, because only a sandbox can keep the guest inside the mounted directory.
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
            let message = format!("this system cannot confine a guest to {}", mount.host.display());
            Err(io::Error::new(io::ErrorKind::Unsupported, message))
        }
    }
}

/// Whether this QEMU supports `exit-with-parent`, which ends it with its holder even if the warden, the holder's parent
/// that would clean up after it, is killed too. Older versions refuse to start with that option.
fn can_exit_with_parent(qemu: &Path) -> io::Result<bool> {
    #[expect(clippy::disallowed_methods, reason = "only QEMU knows its options")]
    let help = std::process::Command::new(qemu).arg("-help").output()?;
    Ok(String::from_utf8_lossy(&help.stdout).contains("exit-with-parent"))
}

/// Reports that neither a private root directory nor Landlock is available.
pub(super) fn host_support() -> (Option<String>, bool) {
    (Some("this system cannot confine them".to_owned()), false)
}
