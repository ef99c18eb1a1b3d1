//! Builds a guest kernel's command line from the console, the image's arguments, fleetbox's own, and the caller's.
//!
//! fleetbox's arguments make cloud-init read the *seed* (the drive with its configuration), shorten the boot, and work
//! around problems of emulation. Each one makes the guest differ from a stock boot, so `docs/src/guest-differences.md`
//! must list it. The caller can remove most of them with `fleetbox.omit=NAME`.

use crate::model::kernel::omitted_arguments;
use crate::model::machine::{Accel, Backend};
use crate::model::spec::Arch;

/// The arguments for every guest. Those after cloud-init's skip boot steps that no test needs.
///
/// They were chosen by the CPU time that the VMM used until the first login to an emulated Debian 12, with one boot
/// each on a busy host: 50.6 s without them, 47.5 s with them, and 41.3 s with [`EMULATED_BOOT_ARGS`] as well.
/// `audit=0`, `nokaslr` and `loglevel=4` showed no gain.
const BOOT_ARGS: [&str; 6] = [
    // Make cloud-init run and read the seed, whatever the image's own settings are. Different versions of cloud-init
    // need different arguments to select the data source.
    "cloud-init=enabled",
    "ci.di.policy=search",
    // For versions before 23.2. Newer ones deprecate `ci.ds=`, and a deprecation makes `cloud-init status` exit with 2.
    "cc:datasource_list:%20[NoCloud]end_cc",
    "ds=nocloud",
    // The disk is new, or its journal is replayed when it is mounted. A check would read the whole disk for nothing.
    "fsck.mode=skip",
    // This service looks for LVM snapshots that e2scrub has left behind, and a cloud image has none.
    "systemd.mask=e2scrub_reap.service",
];

/// Additional arguments for an emulated guest.
const EMULATED_BOOT_ARGS: [&str; 2] = [
    // On an overloaded host, udev needs more than 90 s to find the devices in fstab. This needs systemd 254 or later.
    "systemd.default_device_timeout_sec=5min",
    // An emulated CPU does not speculate, so mitigations against speculative execution only cost time.
    "mitigations=off",
];

/// Additional arguments for an emulated x86 guest.
const EMULATED_X86_BOOT_ARGS: [&str; 2] = [
    // Early in the boot, the kernel waits a fixed number of CPU cycles for timer ticks, and panics with "IO-APIC +
    // timer doesn't work" if none arrives (`check_timer` in its `io_apic.c`). This can happen under emulation, for
    // example on a two-core host with four other guests. Under KVM, the kernel skips the check by itself.
    "no_timer_check",
    // Otherwise the kernel distrusts the CPU's time stamp counter, and keeps time with a counter that wraps within
    // seconds. A guest that stalls for that long loses time, and the clock of Linux 6.12 may go in circles forever.
    "tsc=reliable",
];

/// Unlike x86, arm64 does not log a process that dies of a fault by default, so no health check would see the crash.
const LOG_CRASHES: &str = "sysctl.debug.exception-trace=1";

/// Returns the whole command line. `image_args` come from the guest's disk. `added_args` end the line and contain the
/// caller's arguments; they start with a space unless they are empty.
pub(crate) fn command_line(
    image_args: &str,
    added_args: &str,
    backend: Backend,
    arch: Arch,
    accel: Accel,
) -> String {
    let console = if backend.capabilities().virtio_console {
        // Debian's initrd lacks the driver for hvc0, and fails if there is no console at all. So the boot starts on
        // tty0, and hvc0 takes over when the guest loads the driver from its root file system.
        "tty0 console=hvc0"
    } else {
        match arch {
            Arch::X86_64 => "ttyS0",
            Arch::Aarch64 => "ttyAMA0",
        }
    };

    let mut own_args = BOOT_ARGS.to_vec();
    if arch == Arch::Aarch64 {
        own_args.push(LOG_CRASHES);
    }
    // TCG is QEMU's CPU emulator.
    if accel == Accel::Tcg {
        own_args.extend(EMULATED_BOOT_ARGS);
        if crate::base::env::without_aslr() {
            // With `FLEETBOX_ASLR=off`, stop randomizing addresses. That saves time, because QEMU translates a
            // library's code again for each address at which a process maps it.
            own_args.push("norandmaps");
        }
        if arch == Arch::X86_64 {
            own_args.extend(EMULATED_X86_BOOT_ARGS);
        }
    }

    // These are the names in `fleetbox.omit=`. They only remove fleetbox's own arguments, not the image's.
    let mut omitted: Vec<&str> = omitted_arguments(added_args).collect();
    // The caller's arguments usually win because they come last. But Debian's initrd skips fsck if any `fsck.mode` says
    // so, which means that ours has to go.
    if added_args.split(' ').any(|argument| name_of(argument) == "fsck.mode") {
        omitted.push("fsck.mode");
    }
    own_args.retain(|argument| !omitted.contains(&name_of(argument)));
    format!("console={console} {image_args} {}{added_args}", own_args.join(" "))
}

/// The part of an argument before its `=`.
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
