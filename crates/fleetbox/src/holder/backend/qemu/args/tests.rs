//! Tests the arguments that each kind of boot plan produces.

use super::*;
use crate::model::machine::Backend;

fn plan() -> BootPlan {
    BootPlan::sample(Backend::Qemu, Accel::Tcg)
}

fn line(plan: &BootPlan) -> String {
    arguments(plan, MemoryBacking::Anonymous).join(" ")
}

#[test]
fn emulation_bounds_its_cache_and_kvm_takes_the_hosts_processor() {
    assert!(
        line(&plan())
            .contains("-accel tcg,thread=multi,tb-size=512 -cpu max,erms=off,fsrm=off -smp 2")
    );
    let in_turn = BootPlan { turns: Turns::InTurn, ..plan() };
    assert!(line(&in_turn).contains("-accel tcg,thread=single,tb-size=512 -cpu max,"));
    let kvm = BootPlan { accel: Accel::Kvm, ..plan() };
    assert!(line(&kvm).contains("-accel kvm -cpu host"));
}

#[test]
fn guests_with_guests_get_the_extension_and_a_larger_cache() {
    let nested = BootPlan { nested_virt: true, ..plan() };
    assert!(line(&nested).contains("tb-size=1024 -cpu max,svm=on,npt=on,erms=off,fsrm=off"));
    let kvm = BootPlan { accel: Accel::Kvm, ..nested };
    assert!(line(&kvm).contains("-accel kvm -cpu host -smp"));
}

#[test]
fn arm_guests_get_the_virt_machine() {
    let arm = BootPlan { arch: Arch::Aarch64, ..plan() };
    assert!(line(&arm).contains(
        "-machine virt,memory-backend=ram0 -accel tcg,thread=multi,tb-size=512 -cpu max,pauth-impdef=on"
    ));
}

#[test]
fn a_workaround_changes_both_the_arguments_and_the_description() {
    for (accel, workaround, words) in [
        (
            Accel::Hvf,
            QemuWorkaround::EmulatedInterruptController,
            "hvf,kernel-irqchip=off -cpu host",
        ),
        (Accel::Tcg, QemuWorkaround::CpuWithoutE0pd, "-cpu neoverse-n1 "),
    ] {
        let usual = BootPlan { accel, arch: Arch::Aarch64, ..plan() };
        let changed = BootPlan { workaround: Some(workaround), ..usual.clone() };
        assert!(line(&changed).contains(words) && !line(&usual).contains(words));
        assert_ne!(description(&changed), description(&usual));
    }
}

#[test]
fn only_throw_away_disks_ignore_flushes() {
    assert!(!line(&plan()).contains("no-flush"));
    let ephemeral = line(&BootPlan { ephemeral: true, ..plan() });
    assert_eq!(ephemeral.matches("cache.no-flush=on").count(), 2, "{ephemeral}");
}

#[test]
fn a_durable_disk_is_served() {
    let line = line(&BootPlan { durable: true, ..plan() });
    assert!(line.contains("driver=nbd,server.type=fd,server.str=12,node-name=file0"), "{line}");
    assert!(!line.contains("disk.qcow2"));
}

#[test]
fn an_emulated_machine_has_memory_that_is_saved_page_by_page() {
    const TOGETHER_KIB: u64 = 64 * 4;
    let kib = |accel| memory_kib(&BootPlan { accel, ..plan() });
    assert_eq!(kib(Accel::Kvm), 1 << 20);
    assert!(!kib(Accel::Tcg).is_multiple_of(TOGETHER_KIB));
    assert!((kib(Accel::Tcg) << 10).is_multiple_of(rustix::param::page_size() as u64));
    assert!(line(&plan()).contains(&format!("-m {}K -object", kib(Accel::Tcg))));
}

#[test]
fn a_machine_that_comes_in_has_its_memory_in_a_file() {
    let file = Path::new("/m,m");
    let restored = arguments(&plan(), MemoryBacking::Restored(file)).join(" ");
    let size = format!("id=ram0,size={}K", memory_kib(&plan()));
    assert!(restored.contains(&format!(
        "-object memory-backend-file,mem-path=/m,,m,share=off,{size} -S -incoming defer"
    )));
    let received = arguments(&plan(), MemoryBacking::Received(file)).join(" ");
    assert!(received.contains("mem-path=/m,,m,share=on"), "{received}");
    assert!(line(&plan()).contains(&format!("-object memory-backend-ram,{size} -kernel")));
}

#[test]
fn layers_are_told_from_the_image_up() {
    let layers = vec!["/top.qcow2".into(), "/low.qcow2".into()];
    let line = line(&BootPlan { layers, ..plan() });
    assert!(line.contains("driver=raw,node-name=image0,file=image0-file,read-only=on"), "{line}");
    assert!(line.contains("node-name=layer1,file=layer1-file,read-only=on,backing=image0"));
    assert!(line.contains("node-name=layer0,file=layer0-file,read-only=on,backing=layer1"));
    assert!(line.contains("node-name=disk0,file=file0,discard=unmap,backing=layer0"));
}

#[test]
fn fixtures_are_drives_that_cannot_be_written_to() {
    let line = line(&plan().with_fixture());
    assert!(line.contains(
        "-device vmgenid,guid=auto -blockdev driver=file,node-name=fixture0,filename=/f,,f/fixture-0.img,read-only=on \
         -device virtio-blk-pci,drive=fixture0,serial=fleetbox-0 -chardev"
    ), "{line}");
}

#[test]
fn commas_in_paths_stay_in_the_path() {
    assert!(line(&plan()).contains("driver=file,filename=/a,,b/disk.qcow2,node-name=file0"));
}

#[test]
fn the_initrd_is_optional() {
    assert!(line(&plan()).contains("-kernel /k -initrd /i -append root=/dev/vda1"));
    let boot = Boot::Kernel { kernel: "/k".into(), initrd: None, cmdline: String::new() };
    assert!(!line(&BootPlan { boot, ..plan() }).contains("-initrd"));
}

#[test]
fn a_firmware_is_read_only_and_its_variables_are_the_machines() {
    let boot = Boot::Firmware(FirmwareFiles {
        code: "/CODE.fd".into(),
        variables: Some("/own.fd".into()),
        format: "raw".into(),
    });
    let line = line(&BootPlan { boot, ..plan() });
    assert!(line.contains(
        "-drive if=pflash,unit=0,format=raw,file=/CODE.fd,readonly=on -drive if=pflash,unit=1,format=raw,file=/own.fd"
    ));
    assert!(!line.contains("-kernel") && !line.contains("-append"), "{line}");
}
