//! Builds cloud-hypervisor's command line from a boot plan. Nothing here does I/O.
//!
//! The VM is configured by arguments and not through the REST API, because they appear as one line in the VMM's log,
//! which a developer can run by hand.
//!
//! `arguments` boots a VM, and `restore_arguments` restores one. `description` is almost the same text as `arguments`,
//! and snapshots store its hash to tell whether they fit a VM. For any plan that a release supported, no byte of the
//! description may change, nor the order of its arguments.

use std::os::fd::RawFd;
use std::path::Path;

use crate::model::agent;
use crate::model::plan::{Boot, BootPlan};
use crate::model::spec::Arch;

/// The descriptor numbers under which the VMM inherits the main NIC's tap, the API's listener and the event pipe.
pub(super) const TAP_FD: RawFd = 10;
pub(super) const API_FD: RawFd = 11;
pub(super) const EVENTS_FD: RawFd = 12;
/// The device IDs of the root disk and the cloud-init seed. A restore finds them by ID to replace their paths.
pub(super) const DISK_ID: &str = "disk0";
pub(super) const SEED_ID: &str = "seed0";
/// The defaults of version 53. Stating them gives the guest the same NIC on versions with other defaults.
const OFFLOADS: &str = ",offload_tso=on,offload_ufo=on,offload_csum=on";

/// The descriptor numbers of the NICs, in order.
pub(super) fn nic_fds() -> impl Iterator<Item = RawFd> {
    std::iter::once(TAP_FD).chain(EVENTS_FD + 1..)
}

/// The MAC addresses of the NICs, in order: the main NIC, the extra NICs, and the control NIC, a hidden one for
/// fleetbox's agent in the guest.
pub(super) fn macs(plan: &BootPlan) -> impl Iterator<Item = &str> {
    let extra = plan.nics.iter().map(|nic| nic.mac.as_str());
    let control = plan.control_nic.then_some(agent::MAC);
    std::iter::once(plan.mac.as_str()).chain(extra).chain(control)
}

/// The device ID of a NIC. The main NIC is number 0.
pub(super) fn nic_id(number: usize) -> String {
    format!("net{number}")
}

/// The device ID of the drive for a *fixture*, a read-only copy of a host directory.
pub(super) fn fixture_id(number: usize) -> String {
    format!("fixture{number}")
}

/// The arguments that boot the VM. `landlock` is whether the host's kernel lets the VMM restrict its own file access.
pub(super) fn arguments(plan: &BootPlan, landlock: bool) -> Vec<String> {
    // `tty` writes the console to the VMM's standard output, which is the console file. With `file=`, the VMM would
    // truncate that file at each reset, and lose the panic that caused the reset.
    build(plan, "tty".to_owned(), OFFLOADS, landlock)
}

/// Describes the hardware that the guest can observe. Snapshots store the hash of this text, so it must never change.
/// It therefore keeps the `file=` form of the console, and omits the offloads, which are only the defaults, and
/// Landlock, which depends on the host.
pub(super) fn description(plan: &BootPlan) -> Vec<String> {
    build(plan, format!("file={}", quote_path(&plan.console)), "", false)
}

/// Builds both of the above. `serial` is the value of `--serial`, and `nic_options` is appended to each NIC.
fn build(plan: &BootPlan, serial: String, nic_options: &str, landlock: bool) -> Vec<String> {
    let mut args = control_arguments();
    match &plan.boot {
        Boot::Kernel { kernel, initrd, cmdline } => {
            add(&mut args, "--kernel", quote_path(kernel));
            if let Some(initrd) = initrd {
                add(&mut args, "--initramfs", quote_path(initrd));
            }
            add(&mut args, "--cmdline", cmdline.clone());
        }
        Boot::Firmware(firmware) => add(&mut args, "--firmware", quote_path(&firmware.code)),
        Boot::Bios | Boot::Nothing => {}
    }
    add(&mut args, "--cpus", cpus_option(plan));
    // Nothing shares this memory, but with `shared=on`, a save only writes the pages that the guest has written.
    add(&mut args, "--memory", format!("size={}M,shared=on", plan.memory_mib));

    // If a flag is repeated, only its last use counts. So all disks follow a single flag, and so do all NICs.
    args.push("--disk".to_owned());
    args.extend(disk_options(plan));
    args.push("--net".to_owned());
    for (number, (mac, fd)) in macs(plan).zip(nic_fds()).enumerate() {
        args.push(format!("fd=[{fd}],mac={mac},id={}{nic_options}", nic_id(number)));
    }

    add(&mut args, "--serial", serial);
    add(&mut args, "--console", "off".to_owned());
    // Free page reporting returns memory that the guest frees to the host. As with QEMU, the balloon does not shrink
    // when the guest runs out of memory.
    add(&mut args, "--balloon", "size=0,deflate_on_oom=off,free_page_reporting=on".to_owned());

    if landlock {
        args.extend(["--landlock", "--landlock-rules"].map(str::to_owned));
        for (path, access) in landlock_rules(plan) {
            args.push(format!("path={},access={access}", quote_path(path)));
        }
    }
    args.extend_from_slice(&plan.hardware.cloud_hypervisor_args);
    args
}

fn add(args: &mut Vec<String>, flag: &str, value: String) {
    args.push(flag.to_owned());
    args.push(value);
}

/// The values of `--disk`: the root disk, the cloud-init seed, and the fixtures.
fn disk_options(plan: &BootPlan) -> Vec<String> {
    let read_only = |image: &Path, id: &str| {
        format!("path={},image_type=raw,readonly=on,id={id}", quote_path(image))
    };
    let root = quote_path(&plan.disk);
    let mut disks = vec![
        format!("path={root},image_type=qcow2,backing_files=on,id={DISK_ID}"),
        read_only(&plan.seed, SEED_ID),
    ];
    for (number, drive) in plan.fixtures.iter().enumerate() {
        let options = read_only(&drive.image, &fixture_id(number));
        disks.push(format!("{options},serial={}", drive.serial));
    }
    disks
}

/// The arguments that restore a VM from the directory `source`, and give it new taps.
///
/// All other settings come from the configuration in that directory. That includes Landlock, because the VMM only
/// accepts `--landlock` together with `--kernel` or `--firmware`.
pub(super) fn restore_arguments(source: &Path, nic_count: usize) -> Vec<String> {
    let source_url = quote_path(Path::new(&url(source)));
    let mut taps = Vec::new();
    for (number, fd) in nic_fds().take(nic_count).enumerate() {
        taps.push(format!("{}@[{fd}]", nic_id(number)));
    }

    let mut args = control_arguments();
    let restore = format!("source_url={source_url},net_fds=[{}],resume=on", taps.join(","));
    add(&mut args, "--restore", restore);
    args
}

/// A directory's URL as cloud-hypervisor expects it, without any percent-encoding.
pub(super) fn url(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

/// The arguments that connect the VMM to this process.
fn control_arguments() -> Vec<String> {
    let mut args = Vec::new();
    add(&mut args, "--api-socket", format!("fd={API_FD}"));
    add(&mut args, "--event-monitor", format!("fd={EVENTS_FD}"));
    args
}

/// The paths that the VMM needs besides those in its other options, each with its Landlock access: the root disk's
/// backing files, and the scratch directory for saves.
pub(super) fn landlock_rules(plan: &BootPlan) -> impl Iterator<Item = (&Path, &'static str)> {
    let backing_files = plan.layers.iter().chain([&plan.image]);
    backing_files.map(|path| (path.as_path(), "r")).chain([(plan.scratch.as_path(), "rw")])
}

fn cpus_option(plan: &BootPlan) -> String {
    let nested = match (plan.arch, plan.nested_virt) {
        (Arch::Aarch64, _) => "",
        (Arch::X86_64, true) => ",nested=on",
        (Arch::X86_64, false) => ",nested=off",
    };
    format!("boot={}{nested}", plan.cpus)
}

/// Formats a path as a value in an option list, in quotes if it contains a separator (cloud-hypervisor's
/// `option_parser`).
fn quote_path(path: &Path) -> String {
    let path = path.to_string_lossy();
    if path.contains([',', '=', '[', ']']) { format!("\"{path}\"") } else { path.into_owned() }
}

#[cfg(test)]
mod tests {
    use super::super::tests::real_vmm;
    use super::*;
    use crate::model::machine::{Accel, Backend};
    use crate::model::nic::PlacedNic;
    use crate::model::plan::FirmwareFiles;

    fn plan() -> BootPlan {
        BootPlan::sample(Backend::CloudHypervisor, Accel::Kvm)
    }

    #[test]
    fn the_overlay_may_have_its_image_and_the_seed_is_read_only() {
        let line = arguments(&plan(), false).join(" ");
        assert!(line.contains(
            "--disk path=\"/a,b/disk.qcow2\",image_type=qcow2,backing_files=on,id=disk0 \
             path=/seed.img,image_type=raw,readonly=on,id=seed0 --net fd=[10],mac=52:54:00:00:00:01"
        ));
        assert!(line.contains("--cpus boot=2,nested=off --memory size=1024M,shared=on"));
        assert!(!line.contains("landlock"));
    }

    #[test]
    fn fixtures_are_disks_that_cannot_be_written_to() {
        let line = arguments(&plan().with_fixture(), false).join(" ");
        assert!(line.contains(
            "readonly=on,id=seed0 path=\"/f,f/fixture-0.img\",image_type=raw,readonly=on,id=fixture0,serial=fleetbox-0 --net"
        ), "{line}");
    }

    #[test]
    fn where_the_kernel_can_it_is_confined_to_its_files_and_the_image() {
        let plan = BootPlan { layers: vec!["/a,b/layer-1.qcow2".into()], ..plan() };
        let line = arguments(&plan, true).join(" ");
        assert!(line.ends_with(
            "--landlock --landlock-rules path=\"/a,b/layer-1.qcow2\",access=r \
             path=/cache/debian.raw,access=r path=/scratch,access=rw"
        ));
    }

    #[test]
    fn one_that_comes_back_is_told_where_from_and_gets_its_tap() {
        let args = restore_arguments(Path::new("/a,b/scratch"), 1);
        assert_eq!(
            args.join(" "),
            "--api-socket fd=11 --event-monitor fd=12 --restore \
             source_url=\"file:///a,b/scratch\",net_fds=[net0@[10]],resume=on"
        );
    }

    #[test]
    fn the_initrd_is_optional() {
        assert!(arguments(&plan(), false).contains(&"--initramfs".to_owned()));
        let boot = Boot::Kernel { kernel: "/k".into(), initrd: None, cmdline: String::new() };
        let plan = BootPlan { boot, ..plan() };
        assert!(!arguments(&plan, false).contains(&"--initramfs".to_owned()));
    }

    #[test]
    fn a_firmware_takes_the_kernels_place() {
        let boot = Boot::Firmware(FirmwareFiles {
            code: "/CLOUDHV.fd".into(),
            variables: None,
            format: "raw".into(),
        });
        let line = arguments(&BootPlan { boot, ..plan() }, false).join(" ");
        assert!(line.contains("--firmware /CLOUDHV.fd"), "{line}");
        assert!(!line.contains("--kernel") && !line.contains("--cmdline"), "{line}");
    }

    /// Returns the VMM's exit code and its message. No kernel, disk or snapshot of the arguments exists, so the VMM
    /// ends after it has parsed them.
    fn parsed_by(program: &Path, args: &[String]) -> (Option<i32>, String) {
        #[expect(clippy::disallowed_methods, reason = "only the VMM knows its grammar")]
        let output = std::process::Command::new(program).args(args).output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    }

    #[test]
    fn the_real_vmm_parses_every_form_of_the_command_line() {
        let Some(program) = real_vmm() else { return };
        // The paths of landlock's rules must exist.
        let dir = tempfile::tempdir().unwrap();
        let [image, scratch, first, second] = ["image", "scratch", "a,b", "x=[y]"].map(|name| {
            std::fs::write(dir.path().join(name), "").unwrap();
            dir.path().join(name)
        });
        let plain = BootPlan { arch: Arch::host(), image, scratch, ..plan() };
        let code = "/a,b/CLOUDHV.fd".into();
        let boots = [
            plain.boot.clone(),
            Boot::Kernel { kernel: "/k".into(), initrd: None, cmdline: String::new() },
            Boot::Firmware(FirmwareFiles { code, variables: None, format: "raw".into() }),
        ];
        let network = "storage".to_owned();
        let mac = "52:54:00:00:01:01".to_owned();
        let nic = PlacedNic { network, number: 1, mac, address: None, mtu: None };
        let full = BootPlan {
            layers: vec![first, second],
            nics: vec![nic],
            nested_virt: true,
            ..plain.clone().with_fixture()
        };
        let mut forms = vec![
            restore_arguments(Path::new("/a,b/none"), 1),
            restore_arguments(Path::new("/none"), 3),
        ];
        for (boot, plan) in boots.iter().flat_map(|boot| [(boot, &plain), (boot, &full)]) {
            let plan = BootPlan { boot: boot.clone(), ..plan.clone() };
            forms.extend([false, true].map(|landlock| arguments(&plan, landlock)));
        }
        let is_refused = |args: &[String]| {
            // Without these descriptors the VMM would end before it reads the values of other options.
            let (code, said) = parsed_by(&program, &args[control_arguments().len()..]);
            let values = said.contains("Error parsing") || said.contains("Error validating");
            (values || code == Some(2) || parsed_by(&program, args).0 == Some(2)).then_some(said)
        };
        for args in &forms {
            assert_eq!(is_refused(args), None, "{args:?}");
        }
        // The check notices a flag out of place, and an unknown key.
        assert!(is_refused(&[&forms[0][..], &["--landlock".to_owned()]].concat()).is_some());
        for form in [&forms[0], &forms[2]] {
            let mut odd = form.clone();
            odd.last_mut().unwrap().push_str(",odd=on");
            assert!(is_refused(&odd).is_some(), "{odd:?}");
        }
    }
}
