//! Tests what nearly every user does, on whichever backend fleetbox chooses. Each test fails if a start that should be
//! warm boots instead. The suite `machines` runs all of them, and `nested` runs most on a working KVM.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use fleetbox::testing::Test;
use fleetbox::{Result, Snapshot, Vm};

use crate::{MEMORY_MIB, child, require, unique};

/// Forks of one VM have the same.
const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";

async fn note_the_boot(vm: Vm) -> Result<()> {
    vm.ssh(&format!("{BOOT_ID} >noted")).await.map(drop)
}

#[test]
#[ignore = "the suite machines runs it"]
fn a_panic_before_a_reboot_fails_its_test() {
    let body = async |vm: Vm| -> Result<()> {
        let before = vm.ssh(BOOT_ID).await?;
        vm.ssh("sudo sysctl -q kernel.panic=1").await?;
        let _crash = crate::sysrq::crash(&vm).await?;
        let is_back = format!("[ $({BOOT_ID}) != {before} ]");
        vm.wait(fleetbox::wait::command(&is_back).succeeds()).within(Duration::from_mins(20)).await
    };
    let ran = std::panic::catch_unwind(|| Test::new("user_path::panic").run(body));
    let panic = ran.expect_err("the test has passed, or its body has failed");
    let said = panic.downcast_ref::<String>().unwrap();
    assert!(said.contains("Kernel panic - not syncing: sysrq"), "{said}");
}

/// Forks a chain in which each unit may start only twice an hour, which is how a fast guest sees systemd's default limit.
async fn fork_in_a_chain(generations: usize) -> Result<()> {
    let first = Vm::builder(unique("chain")).memory_mib(MEMORY_MIB).warm(true);
    let mut vm = first.ephemeral(true).start().await?;
    vm.command("sh").args(["-ec", include_str!("guest/long_start_limits.sh")]).sudo().run().await?;
    let mut before: Option<Snapshot> = None;
    for generation in 1..=generations {
        vm.ssh(&format!("touch generation-{generation} && sync")).await?;
        let snapshot = vm.snapshot(&unique("chain")).await?;
        vm.destroy().await?;
        vm = snapshot.fork(unique("chain"))?.ephemeral(true).start().await?;
        before.replace(snapshot).iter().try_for_each(Snapshot::remove)?;
        // The other generations are saved before they have restarted journald.
        if generation <= 3 || generation % 10 == 0 {
            let has_own_journal =
                "logger x; sudo journalctl -qn1 _MACHINE_ID=$(cat /etc/machine-id) | grep .";
            vm.wait(fleetbox::wait::command(has_own_journal).succeeds()).await?;
        }
    }
    let files = "sudo sysctl -q vm.drop_caches=3 && ls generation-* | wc -l";
    assert_eq!(vm.ssh(files).await?, generations.to_string());
    assert_eq!(vm.ssh("systemctl --failed --no-legend").await?, "");
    assert_eq!(vm.ssh("find /var/lib/landscape -mtime +0").await?, "", "the MOTD cache is old");
    vm.destroy().await?;
    before.iter().try_for_each(Snapshot::remove)
}

#[tokio::test]
async fn three_generations_of_forks_hit_no_start_limit() -> Result<()> {
    if require::can_boot().await { fork_in_a_chain(3).await } else { Ok(()) }
}

#[tokio::test]
#[ignore = "the suite machines runs it"]
async fn a_fork_of_the_twentieth_generation_has_the_files_of_all() -> Result<()> {
    fork_in_a_chain(20).await
}

#[fleetbox::test(egress = "deny")]
async fn a_stock_system_is_healthy_also_two_days_later(vm: Vm) -> Result<()> {
    // A deprecation or a warning would make this exit with 2.
    vm.ssh("sudo cloud-init status --wait --long").await?;
    assert_eq!(vm.ssh("systemctl is-system-running --wait").await?, "running");
    vm.ssh("echo 'probe: DEBUG: no bug' | sudo tee /dev/kmsg").await?;
    vm.ssh("sudo systemd-run -q --wait --unit fwupd-refresh false || true").await?;
    vm.clock_jump(2 * 24 * 3600 * 1000).await?;
    vm.wait(fleetbox::wait::command("[ -z \"$(systemctl list-jobs --no-legend)\" ]").succeeds())
        .await?;
    assert_eq!(vm.ssh("systemctl is-active apt-daily-upgrade.timer || true").await?, "inactive");
    Ok(())
}

/// On a busy host, systemd's reload can outlast the 25 s that a D-Bus call may take.
#[fleetbox::test(egress = "deny")]
async fn a_stock_system_is_healthy_after_a_jump_with_a_slow_reload(vm: Vm) -> Result<()> {
    vm.ssh("echo '#!/bin/sh\nsleep 26; touch /run/systemd/generator/slow' >slow").await?;
    vm.ssh("sudo install -D slow /etc/systemd/system-generators/slow").await?;
    vm.clock_jump(1000).await?;
    let has_ended = "! systemctl is-active systemd-timedated systemd-timesyncd";
    vm.wait(fleetbox::wait::command(has_ended).succeeds()).await?;
    vm.ssh("test -e /run/systemd/generator/slow").await?;
    Ok(())
}

/// Runs [`with_another_vmm`] with a shell script in the place of the VMM that the variable names. Returns
/// whether it has passed, and its output.
fn with_vmm(variable: &str, script: &str, backend: &str) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("monitor");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut test = child::test("user_path::with_another_vmm");
    test.env(variable, program).env("FLEETBOX_BACKEND", backend).env_remove("FLEETBOX_REQUIRE");
    let output = test.env("FLEETBOX_BUNDLE_DIR", dir.path()).output().unwrap();
    (
        output.status.success(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    )
}

#[fleetbox::test]
#[ignore = "other tests run it with a monitor of theirs"]
fn with_another_vmm(vm: Vm) {
    let log = std::fs::read_to_string(vm.console_path().with_file_name("vmm.log")).unwrap();
    eprintln!("runs on {}", if log.contains(" -accel ") { "qemu" } else { "another monitor" });
}

#[tokio::test]
async fn a_vmm_that_is_installed_and_cannot_start_fails_a_test() {
    if !require::can_boot().await {
        return;
    }
    let (passed, said) = with_vmm("FLEETBOX_QEMU", "#!/outside/the/sandbox\n", "qemu");
    assert!(
        !passed && said.contains("FLEETBOX_MONITOR_FILES") && !said.contains("skipped"),
        "{said}"
    );
}

#[tokio::test]
#[ignore = "the suite machines runs it"]
async fn a_cloud_hypervisor_that_fails_gives_way_to_qemu() {
    let checks = fleetbox::host::check().await;
    if !checks
        .iter()
        .any(|check| check.name == "kvm" && check.verdict == fleetbox::host::Verdict::Good)
    {
        return require::skipped("without KVM cloud-hypervisor is not tried");
    }
    let script = "#!/bin/sh\necho cloud-hypervisor v53.0; echo its own words >&2; exit 1\n";
    let (passed, said) = with_vmm("FLEETBOX_CLOUD_HYPERVISOR", script, "");
    assert!(passed && said.contains("runs on qemu") && !said.contains("a cold boot"), "{said}");
    assert!(
        said.contains("because cloud-hypervisor failed") && said.contains("its own words"),
        "{said}"
    );
}

#[tokio::test]
#[ignore = "the suite machines runs it"]
async fn a_lean_guest_boots() -> Result<()> {
    let builder = Vm::builder(unique("lean")).memory_mib(MEMORY_MIB).lean(true);
    let vm = builder.ephemeral(true).start().await?;
    assert_ne!(vm.ssh("cat /proc/1/comm").await?, "systemd");
    assert_eq!(vm.ssh("hostname").await?, vm.name());
    vm.destroy().await
}

#[fleetbox::test(cpus = 1, disk_slots = 1, lean)]
#[ignore = "the suite machines runs it"]
async fn the_crash_test_finds_a_missing_fsync(vm: Vm) -> Result<()> {
    let report = fleetbox::testing::CrashTest::new()
        .run_shell(&vm, "true", "date >a; mark a", "xargs -r ls")
        .await?;
    let finding = report.finding.expect("the file cannot be lost");
    assert_eq!(finding.lost_marks, ["a"]);
    Snapshot::find(&finding.name)?.remove()
}

/// On KVM, six saves fit into systemd's default limit of five starts in ten seconds. This timer's limit is stricter.
#[fleetbox::test]
#[ignore = "the suite machines runs it"]
async fn repeated_saves_do_not_fail_a_timer(vm: Vm) -> Result<()> {
    let unit = r"[Unit]\nStartLimitIntervalSec=1h\nStartLimitBurst=1\n[Timer]\nOnActiveSec=1d\nUnit=fstrim.service\n";
    vm.ssh(&format!(
        "printf '{unit}' | sudo tee /run/systemd/system/own.timer; sudo systemctl start own.timer"
    ))
    .await?;
    vm.snapshot(&unique("timer")).await?.remove()?;
    vm.wait(fleetbox::wait::command("systemctl is-active own.timer").succeeds()).await
}

mod slow {
    use super::*;

    #[fleetbox::test(setup = note_the_boot)]
    async fn a_test_is_a_fork_of_its_setup(vm: Vm) -> Result<()> {
        assert_eq!(vm.ssh(BOOT_ID).await?, vm.ssh("cat noted").await?);
        Ok(())
    }

    #[fleetbox::test]
    async fn a_cluster_of_two_is_warm(web: Vm, db: Vm) -> Result<()> {
        assert_eq!(web.ssh(BOOT_ID).await?, db.ssh(BOOT_ID).await?);
        web.ssh("ping -c 1 -W 60 db").await?;
        let mtu = "cat /sys/class/net/$(ip -o route show default | cut -d ' ' -f 5)/mtu";
        assert_eq!(web.ssh(mtu).await?, "1500", "not that of the tap");
        Ok(())
    }
}
