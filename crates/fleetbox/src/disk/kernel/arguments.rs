//! Owns the arguments that fleetbox adds to a guest kernel's command line. `docs/src/guest-differences.md` lists each.

use crate::model::kernel::omitted_arguments;
use crate::model::machine::{Accel, Backend};
use crate::model::spec::Arch;

/// Kernel arguments that every guest gets. The arguments after cloud-init's make the boot shorter, and no test misses what
/// they leave out. They were chosen by the VMM's processor time until the first login of an emulated Debian 12, with one boot each on a busy
/// host: 50.6 s without arguments, 47.5 s with these, 41.3 s with [`EMULATED_BOOT_ARGS`], too. `audit=0`, `nokaslr` and
/// `loglevel=4` showed no gain.
const BOOT_ARGS: [&str; 6] = [
    // cloud-init runs and reads the seed, whatever the image's own settings are. Its versions know the source of the
    // configuration by different names.
    "cloud-init=enabled",
    "ci.di.policy=search",
    // For versions before 23.2. Newer ones deprecate `ci.ds=`, and a deprecation makes `cloud-init status` exit with 2.
    "cc:datasource_list:%20[NoCloud]end_cc",
    "ds=nocloud",
    // The disk is new, or its journal is replayed when it is mounted. A check would read the whole disk for nothing.
    "fsck.mode=skip",
    // This service looks for old LVM snapshots of e2scrub, which a cloud image does not have.
    "systemd.mask=e2scrub_reap.service",
];

/// Additional kernel arguments of an emulated guest.
const EMULATED_BOOT_ARGS: [&str; 2] = [
    // On a starved host udev needs more than 90 s to find the devices of fstab. systemd reads this from version 254 on.
    "systemd.default_device_timeout_sec=5min",
    // An emulated processor does not speculate, so protecting the guest's processes from each other's speculation only
    // costs time.
    "mitigations=off",
];

/// Additional kernel arguments of an emulated x86 guest.
const EMULATED_X86_BOOT_ARGS: [&str; 2] = [
    // Early in its boot the kernel waits for some timer ticks, measured by its processor's own time, and panics if none
    // comes: "IO-APIC + timer doesn't work" (`check_timer` in its `io_apic.c`). This happened to an emulated guest on a
    // host with two cores and four other guests. Under KVM the kernel skips the check by itself.
    "no_timer_check",
    // The kernel would distrust the processor's counter and keep its time by one that wraps within seconds. If the guest
    // then stands still for that long, it loses time, and the clock of Linux 6.12 may run in a circle for ever.
    "tsc=reliable",
];

/// Unlike x86, arm64 does not log a process that dies of a fault by default, so no health check would see the crash.
const LOG_CRASHES: &str = "sysctl.debug.exception-trace=1";

/// The whole command line of a guest whose disk asks for the arguments `own`. `added` is its end, which contains
/// the caller's arguments and begins with a space unless it is empty.
pub(crate) fn command_line(
    own: &str,
    added: &str,
    backend: Backend,
    arch: Arch,
    accel: Accel,
) -> String {
    let console = match arch {
        // Debian's initrd lacks the driver of hvc0, and fails without any console. hvc0 takes over when the guest loads the
        // driver from its root file system.
        _ if backend.capabilities().virtio_console => "tty0 console=hvc0",
        Arch::X86_64 => "ttyS0",
        Arch::Aarch64 => "ttyAMA0",
    };
    let mut words = BOOT_ARGS.to_vec();
    if arch == Arch::Aarch64 {
        words.push(LOG_CRASHES);
    }
    if accel == Accel::Tcg {
        words.extend(EMULATED_BOOT_ARGS);
        // QEMU translates a library's code again for each address at which a process maps it.
        words.extend(crate::base::env::without_aslr().then_some("norandmaps"));
        if arch == Arch::X86_64 {
            words.extend(EMULATED_X86_BOOT_ARGS);
        }
    }
    let mut omitted: Vec<_> = omitted_arguments(added).collect();
    // The last value of an argument usually wins, but Debian's initrd skips the check if any value says so.
    omitted.extend(added.split(' ').map(name_of).filter(|name| *name == "fsck.mode"));
    words.retain(|word| !omitted.contains(&name_of(word)));
    format!("console={console} {own} {}{added}", words.join(" "))
}

fn name_of(argument: &str) -> &str {
    argument.split_once('=').map_or(argument, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::vm::builder::VmBuilder;
    use crate::model::kernel::OPTIONAL_ARGUMENTS;

    fn emulated(own: &str, added: &str, arch: Arch) -> String {
        command_line(own, added, Backend::Qemu, arch, Accel::Tcg)
    }

    #[test]
    fn an_aarch64_kernel_logs_crashed_processes() {
        for accel in [Accel::Tcg, Accel::Kvm, Accel::Hvf] {
            let line = command_line("ro", "", Backend::Qemu, Arch::Aarch64, accel);
            assert!(line.contains(" sysctl.debug.exception-trace=1"), "{line}");
        }
    }

    #[test]
    fn every_argument_that_a_login_does_not_need_can_be_omitted() {
        let added = format!(" fleetbox.omit={}", OPTIONAL_ARGUMENTS.join(","));
        let of_image = "mitigations=auto,nosmt";
        let expected = format!("{of_image} {}{added}", BOOT_ARGS[..4].join(" "));
        for arch in [Arch::X86_64, Arch::Aarch64] {
            assert_eq!(emulated(of_image, &added, arch).split_once(' ').unwrap().1, expected);
        }
    }

    #[test]
    fn a_forced_file_system_check_is_not_skipped() {
        assert!(emulated("ro", "", Arch::X86_64).contains("fsck.mode=skip"));
        assert!(!emulated("ro", " fsck.mode=force", Arch::X86_64).contains("fsck.mode=skip"));
    }

    #[test]
    fn a_mistyped_omission_is_refused() {
        let check =
            |args| VmBuilder::new("web".into()).kernel_args(args).request().unwrap().spec.check();
        check("fleetbox.omit=tsc,mitigations").unwrap();
        let error = check("fleetbox.omit=tsc,mitigation").unwrap_err();
        assert!(error.message().contains("\"mitigation\""), "{error}");
    }

    #[test]
    fn the_book_lists_every_argument() {
        let page = std::fs::read_to_string("../../docs/src/guest-differences.md").unwrap();
        for arch in [Arch::X86_64, Arch::Aarch64] {
            for argument in emulated("", "", arch).split_whitespace() {
                assert!(page.contains(&format!("`{}", name_of(argument))), "{argument}");
            }
        }
    }
}
