//! Decides whether a VM needs a workaround for a bug in the host's QEMU.
//!
//! A workaround changes the hardware that the guest sees, so it is only used where the bug would strike.

use std::path::PathBuf;

use super::qemu::{self, Version};
use super::select::Choice;
use crate::base::error::Result;
use crate::base::work;
use crate::disk::kernel::given;
use crate::model::machine::{Accel, Backend};
use crate::model::plan::QemuWorkaround;
use crate::model::spec::{Arch, VmSpec};

/// From this version on, QEMU uses macOS's interrupt controller by default, with which snapshots and reboots can hang.
/// It also has a property that turns that controller off.
const APPLE_CONTROLLER_SINCE: Version = Version::new(11, 1, 0);
/// Older versions of QEMU abort in an assertion when they emulate an aarch64 CPU with the E0PD feature. These are the
/// first releases of each stable series with the fix, commit 1505b651fdbd, "Don't assert in `regime_is_user()` for E10
/// mmuidx values". The last entry is the mainline release.
const E0PD_FIXED_IN: [Version; 5] = [
    Version::new(7, 2, 15),
    Version::new(8, 2, 8),
    Version::new(9, 0, 4),
    Version::new(9, 1, 2),
    Version::new(9, 2, 0),
];
/// Linux 6.13 began to invalidate ranges of kernel addresses in one instruction, which is what reaches that assertion.
const FIRST_LINUX_TO_ABORT: [u32; 2] = [6, 13];

/// The workaround that this VM needs, if any. `kernel` is the guest's kernel file, if that is known.
///
/// # Errors
/// Fails if the answer depends on QEMU's version, and QEMU does not report it.
pub(crate) async fn needed(
    choice: &Choice,
    spec: &VmSpec,
    kernel: Option<PathBuf>,
) -> Result<Option<QemuWorkaround>> {
    if choice.backend != Backend::Qemu || spec.arch != Arch::Aarch64 {
        return Ok(None);
    }
    match choice.accel {
        Accel::Hvf => {
            let is_affected = qemu::version(&choice.program).await? >= APPLE_CONTROLLER_SINCE;
            Ok(is_affected.then_some(QemuWorkaround::EmulatedInterruptController))
        }
        // This workaround selects an older CPU model, so it must not override a model that the user has chosen.
        Accel::Tcg if spec.hardware.cpu_model.is_none() => {
            let is_affected = !has_e0pd_fix(qemu::version(&choice.program).await?)
                && reaches_the_assertion(kernel).await;
            Ok(is_affected.then_some(QemuWorkaround::CpuWithoutE0pd))
        }
        Accel::Tcg | Accel::Kvm => Ok(None),
    }
}

/// Compares the version with the fixed release of its own series. A series that got no backport is compared with
/// mainline.
fn has_e0pd_fix(version: Version) -> bool {
    let [.., mainline] = E0PD_FIXED_IN;
    let fixed_in_series =
        E0PD_FIXED_IN.into_iter().find(|fixed| fixed.series() == version.series());
    version >= fixed_in_series.unwrap_or(mainline)
}

/// Whether the kernel is new enough to trigger the E0PD bug. A kernel whose version is unknown keeps the usual CPU,
/// because it may need that CPU's features.
async fn reaches_the_assertion(kernel: Option<PathBuf>) -> bool {
    let Some(kernel) = kernel else { return false };
    let release = work::run("read a kernel's version", move |_| given::release_of(&kernel)).await;
    let release = release.unwrap_or_default();
    let numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|text| text.parse().ok());
    let major_and_minor: Vec<u32> = numbers.take(2).collect();
    major_and_minor[..] >= FIRST_LINUX_TO_ABORT[..]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    async fn for_arm(accel: Accel, qemu: &str, linux: &str) -> Result<Option<QemuWorkaround>> {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("qemu");
        let script = format!("#!/bin/sh\necho 'QEMU emulator version {qemu}'\n");
        std::fs::write(&program, script).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700)).unwrap();
        let kernel = dir.path().join("Image");
        std::fs::write(&kernel, format!("Linux version {linux} (gcc)")).unwrap();
        let spec = VmSpec { arch: Arch::Aarch64, ..VmSpec::default() };
        needed(&Choice::of(Backend::Qemu, program, accel), &spec, Some(kernel)).await
    }

    #[tokio::test]
    async fn only_a_qemu_that_has_the_property_is_told_to_emulate_the_interrupt_controller() {
        for (qemu, is_needed) in [("11.0.3", false), ("11.1.0", true), ("12.0.0-rc1", true)] {
            let expected = is_needed.then_some(QemuWorkaround::EmulatedInterruptController);
            assert_eq!(for_arm(Accel::Hvf, qemu, "6.1.0").await.unwrap(), expected, "{qemu}");
            assert_eq!(for_arm(Accel::Kvm, qemu, "6.1.0").await.unwrap(), None);
        }
    }

    #[tokio::test]
    async fn only_a_new_kernel_on_an_unfixed_qemu_gets_another_cpu() {
        for (qemu, linux, is_needed) in [
            ("8.2.2 (Debian 1:8.2.2+ds-0ubuntu1)", "6.13.0-rc1", true),
            ("8.1.5", "7.0.0-14-generic", true),
            ("8.2.2", "6.12.57+deb13-arm64", false),
            ("8.2.2", "unknown", false),
            ("7.2.22", "7.0.0", false),
            ("8.2.8", "7.0.0", false),
            ("10.0.0", "7.0.0", false),
        ] {
            let expected = is_needed.then_some(QemuWorkaround::CpuWithoutE0pd);
            assert_eq!(for_arm(Accel::Tcg, qemu, linux).await.unwrap(), expected, "{qemu} {linux}");
        }
    }

    #[tokio::test]
    async fn an_unreadable_version_is_an_error_that_quotes_it() {
        let error = for_arm(Accel::Hvf, "next", "6.1.0").await.unwrap_err();
        assert!(error.report().contains("\"QEMU emulator version next\""), "{error:?}");
    }
}
