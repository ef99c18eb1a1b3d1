//! Scenarios for what a caller adds to a stock VM: extra disks, a TPM, user data and the console. All VMs are forks of
//! one golden snapshot that includes all of these.

mod disks;

use std::time::Duration;

use fleetbox::{Bus, Disk, ErrorKind, Result, State, Vm, VmBuilder};

use super::shapes::SMALL_IMAGE;
use super::{has_guest, until};
use crate::unique;

/// This calls for a module that the seed leaves out otherwise, and adds to lists that the seed has.
const CLOUD_CONFIG: &str = "#cloud-config
users: [{name: alice}]
hostname: ignored
write_files: [{path: /etc/deferred, content: grüße, owner: alice, defer: true}]
";
/// Runs `TPM2_PCR_Extend` on PCR 16 (TPM 2.0, part 3).
const EXTEND: &str = "import struct
body = struct.pack('>IIIIHBHIH', 0x182, 16, 9, 0x40000009, 0, 0, 0, 1, 11) + bytes(32)
tpm = open('/dev/tpm0', 'r+b', 0)
tpm.write(struct.pack('>HI', 0x8002, 6 + len(body)) + body)
assert tpm.read(64)[6:10] == bytes(4)";
const PCR: &str = "cat /sys/class/tpm/tpm0/pcr-sha256/16";

fn everything(vm: VmBuilder) -> VmBuilder {
    let vm = vm.image(*SMALL_IMAGE).memory_mib(512).cpus(1);
    vm.disk(Disk::blank("data", "64T").block_bytes(4096, 4096).discard(false))
        .disk(Disk::blank("twice", "64M").multipath().rotational().wwn(0x5000_c500_15ea_71ad))
        .disk(Disk::blank("log", "64M").bus(Bus::Scsi).block_bytes(512, 4096).durable())
        .disk_slots(2)
        .tpm(true)
        .smbios_string("rack=7,row=2")
        .kernel_args("fleetbox.own=yes")
        .user_data(CLOUD_CONFIG)
        .vendor_data("#!/bin/sh\necho vendor >>/etc/steps")
        .file("/etc/steps", "file\n")
        .run_once("echo first >>/etc/steps")
        .run_once("echo second >>/etc/steps")
        .console_login("it's secret")
}

#[fleetbox::test(with = everything)]
async fn the_first_boot_has_done_what_was_asked(vm: Vm) -> Result<()> {
    needs!(has_guest(&vm).await?, "guest");
    assert!(vm.boot_report().await?.restored);
    assert_eq!(vm.ssh("cat /etc/steps").await?, "file\nvendor\nfirst\nsecond");
    assert_eq!(vm.ssh("stat -c %U /etc/deferred; cat /etc/deferred").await?, "alice\ngrüße");
    assert!(vm.ssh("cat /proc/cmdline").await?.ends_with(" fleetbox.own=yes"));
    vm.ssh("sudo grep -q rack=7,row=2 /sys/firmware/dmi/entries/11-0/raw").await?;
    // A VM does not run on without its TPM.
    if super::is_local() {
        kill_server(&vm, "swtpm", "-TERM", "was asked to quit").await?;
    }
    Ok(())
}

/// Signals the holder's children of that name, and checks that the VM ends and tells why.
pub(crate) async fn kill_server(vm: &Vm, program: &str, signal: &str, why: &str) -> Result<()> {
    let holder = vm.info().await?.holder_pid.expect("a holder").to_string();
    crate::firmware::run("pkill", &[signal, "-x", "-P", &holder, program].map(AsRef::as_ref));
    until("the machine's end", async || vm.state().await.is_ok_and(|is| is == State::Stopped))
        .await;
    let report = vm.ssh("true").await.unwrap_err().report();
    assert!(report.contains(&format!("its {program} ")) && report.contains(why), "{report}");
    Ok(())
}

#[fleetbox::test(with = everything)]
async fn the_console_takes_a_login(vm: Vm) -> Result<()> {
    needs!(has_guest(&vm).await?, "guest");
    // Nobody reads this one, which must not matter.
    let stalled = vm.console();
    let mut console = vm.console();
    for (typed, shown) in [
        ("\n", "login: "),
        ("fleetbox\n", "Password: "),
        ("it's secret\n", r"\$ "),
        ("echo $((6 * 7)) $(tty)\n", "42 /dev/tty"),
    ] {
        console.write(typed).await?;
        console.expect(shown).await?;
    }
    let late = console.timeout(Duration::from_millis(100)).expect("Password: ").await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::TimedOut);
    vm.power_cut().await?;
    let mut console = stalled;
    console.expect("42 /dev/tty").await?;
    assert_eq!(console.expect("never").await.unwrap_err().kind(), ErrorKind::NotRunning);
    assert_eq!(console.write("\n").await.unwrap_err().kind(), ErrorKind::NotRunning);
    Ok(())
}

#[fleetbox::test(with = everything)]
async fn a_fork_has_it_all_also_after_a_power_cut(vm: Vm) -> Result<()> {
    const NAMES: [&str; 4] = ["data", "twice", "log", "late"];
    needs!(has_guest(&vm).await?, "guest");
    vm.attach_disk("late:64M").await?;
    vm.attach_disk("away:64M").await?;
    for name in NAMES.into_iter().chain(["away"]) {
        disks::write(&vm, name, name, true).await?;
    }
    vm.detach_disk("away").await?;
    vm.grow_disk_gib(30).await?;
    vm.command("python3").args(["-c", EXTEND]).sudo().run().await?;
    let pcr = vm.ssh(&format!("echo changed | sudo dd of=/etc/steps conv=fsync; {PCR}")).await?;
    assert_ne!(pcr, "0".repeat(64));
    let saved = vm.snapshot(&unique("snap")).await?;
    disks::write(&vm, "data", "later", true).await?;
    vm.destroy().await?;

    let fork = saved.fork(unique("fork"))?.ephemeral(true).start().await?;
    assert_eq!(fork.ssh(PCR).await?, pcr);
    fork.attach_disk("away:64M").await?;
    fork.ssh("sync").await?;
    disks::write(&fork, "log", "unflushed", false).await?;
    assert_eq!(disks::read(&fork, "log").await?, "unflushed");
    fork.power_cut().await?;
    fork.power_on().await?;
    for name in NAMES.into_iter().chain(["away"]) {
        assert_eq!(disks::read(&fork, name).await?, name);
    }
    assert_eq!(fork.ssh("cat /etc/steps").await?, "changed", "the user data ran again");
    assert_eq!(fork.ssh("hostname").await?, fork.name());
    assert!(fork.ssh("cat /proc/cmdline").await?.ends_with(" fleetbox.own=yes"));
    assert_eq!(fork.ssh("df -BG --output=size / | sed 1d | tr -dc 0-9").await?, "30");
    fork.destroy().await?;
    saved.remove()
}
