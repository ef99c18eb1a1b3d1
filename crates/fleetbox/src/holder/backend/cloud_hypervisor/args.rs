//! Owns cloud-hypervisor's command line: a plan in, arguments out. It must not do any I/O.

use std::os::fd::RawFd;
use std::path::Path;

use crate::model::agent;
use crate::model::plan::{Boot, BootPlan};
use crate::model::spec::Arch;

/// The descriptors of cloud-hypervisor's tap, its API's listener and the pipe for its events.
pub(super) const TAP_FD: RawFd = 10;
pub(super) const API_FD: RawFd = 11;
pub(super) const EVENTS_FD: RawFd = 12;
/// The names of the devices that belong to one VM.
pub(super) const DISK_ID: &str = "disk0";
pub(super) const SEED_ID: &str = "seed0";
/// These are the defaults of version 53. Naming them gives the guest the same NIC on versions whose defaults differ.
const OFFLOADS: &str = ",offload_tso=on,offload_ufo=on,offload_csum=on";

/// The descriptors of the NICs, in their order.
pub(super) fn nic_fds() -> impl Iterator<Item = RawFd> {
    std::iter::once(TAP_FD).chain(EVENTS_FD + 1..)
}

/// The MAC addresses of the NICs, in their order.
pub(super) fn macs(plan: &BootPlan) -> impl Iterator<Item = &str> {
    let extra = plan.nics.iter().map(|nic| nic.mac.as_str());
    std::iter::once(plan.mac.as_str()).chain(extra).chain(plan.control_nic.then_some(agent::MAC))
}

/// The id of the NIC with that number; the first one is 0.
pub(super) fn nic_id(number: usize) -> String {
    format!("net{number}")
}

/// The id of the drive of the fixture with that number.
pub(super) fn fixture_id(number: usize) -> String {
    format!("fixture{number}")
}

/// The arguments of a VM that boots. `landlock` is whether the host's kernel can confine the VMM to its files.
pub(super) fn arguments(plan: &BootPlan, landlock: bool) -> Vec<String> {
    // The console's file is the VMM's standard output. With `file=` the VMM would empty it at each reset.
    build(plan, "tty".to_owned(), OFFLOADS, landlock)
}

/// The arguments as far as the guest can tell them. Snapshots store their hash, so this text must never change.
pub(super) fn description(plan: &BootPlan) -> Vec<String> {
    build(plan, format!("file={}", quote_path(&plan.console)), "", false)
}

fn build(plan: &BootPlan, serial: String, nic_options: &str, landlock: bool) -> Vec<String> {
    let mut args = control_arguments();
    let mut add = |flag: &str, value: String| args.extend([flag.to_owned(), value]);
    match &plan.boot {
        Boot::Kernel { kernel, initrd, cmdline } => {
            add("--kernel", quote_path(kernel));
            if let Some(initrd) = initrd {
                add("--initramfs", quote_path(initrd));
            }
            add("--cmdline", cmdline.clone());
        }
        Boot::Firmware(firmware) => add("--firmware", quote_path(&firmware.code)),
        Boot::Bios | Boot::Nothing => {}
    }
    add("--cpus", cpus_option(plan));
    // Nothing shares this memory, but with `shared=on` only the memory that the guest ever wrote to is saved.
    add("--memory", format!("size={}M,shared=on", plan.memory_mib));
    // All disks follow one flag: if the flag is given twice, only the last one counts.
    let disk = format!("image_type=qcow2,backing_files=on,id={DISK_ID}");
    add("--disk", format!("path={},{disk}", quote_path(&plan.disk)));
    let seed = (SEED_ID.to_owned(), plan.seed.as_path(), String::new());
    let fixtures = plan.fixtures.iter().enumerate().map(|(number, drive)| {
        (fixture_id(number), drive.image.as_path(), format!(",serial={}", drive.serial))
    });
    for (id, image, more) in std::iter::once(seed).chain(fixtures) {
        args.push(format!("path={},image_type=raw,readonly=on,id={id}{more}", quote_path(image)));
    }
    // All NICs follow one flag, too.
    let nics = macs(plan).zip(nic_fds()).enumerate();
    args.push("--net".to_owned());
    args.extend(nics.map(|(number, (mac, fd))| {
        format!("fd=[{fd}],mac={mac},id={}{nic_options}", nic_id(number))
    }));
    let mut add = |flag: &str, value: String| args.extend([flag.to_owned(), value]);
    add("--serial", serial);
    add("--console", "off".to_owned());
    // Memory that the guest frees is given back to the host. The balloon keeps its memory when the guest runs out of
    // memory, as with QEMU.
    add("--balloon", "size=0,deflate_on_oom=off,free_page_reporting=on".to_owned());
    if landlock {
        args.extend(["--landlock", "--landlock-rules"].map(str::to_owned));
        let rule =
            |(path, access): (&Path, &str)| format!("path={},access={access}", quote_path(path));
        args.extend(landlock_rules(plan).map(rule));
    }
    args.extend_from_slice(&plan.hardware.cloud_hypervisor_args);
    args
}

/// The command line for a VM that is restored: everything else is in that directory. That includes landlock,
/// because the VMM takes `--landlock` only together with `--kernel` or `--firmware`.
pub(super) fn restore_arguments(source: &Path, nics: usize) -> Vec<String> {
    let mut args = control_arguments();
    let source = quote_path(Path::new(&url(source)));
    let fds = nic_fds().take(nics).enumerate();
    let fds: Vec<String> = fds.map(|(number, fd)| format!("{}@[{fd}]", nic_id(number))).collect();
    let restore = format!("source_url={source},net_fds=[{}],resume=on", fds.join(","));
    args.extend(["--restore".to_owned(), restore]);
    args
}

/// The URL of a directory for cloud-hypervisor, in which nothing is escaped.
pub(super) fn url(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

fn control_arguments() -> Vec<String> {
    let api = ["--api-socket".to_owned(), format!("fd={API_FD}")];
    let events = ["--event-monitor".to_owned(), format!("fd={EVENTS_FD}")];
    api.into_iter().chain(events).collect()
}

/// The paths that the VMM may touch besides those of its command line: the layers of its disk, and a directory to
/// write to.
pub(super) fn landlock_rules(plan: &BootPlan) -> impl Iterator<Item = (&Path, &'static str)> {
    let below = plan.layers.iter().chain([&plan.image]).map(|path| (path.as_path(), "r"));
    below.chain([(plan.scratch.as_path(), "rw")])
}

fn cpus_option(plan: &BootPlan) -> String {
    let nested = match (plan.arch, plan.nested_virt) {
        (Arch::Aarch64, _) => "",
        (Arch::X86_64, true) => ",nested=on",
        (Arch::X86_64, false) => ",nested=off",
    };
    format!("boot={}{nested}", plan.cpus)
}

/// A path as a value in an option list. A value that contains a separator must be in quotes (cloud-hypervisor's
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
        #[expect(clippy::disallowed_methods, reason = "only the monitor knows its grammar")]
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
        let (network, mac) = ("storage".to_owned(), "52:54:00:00:01:01".to_owned());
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
