//! Tests the health check. Each problem is provoked in a real guest, or written to a fake VM's console if it cannot be
//! provoked in a stock kernel.

use std::path::Path;
use std::time::Duration;

use fleetbox::{Ailment, Result, Vm};

use crate::child;
#[cfg(feature = "unstable-fake")]
use crate::unique;

/// Provokes the ailment with the shell command `how`, and waits until it is found.
async fn provoked(vm: &Vm, ailment: Ailment, how: &str) -> Result<()> {
    let mark = vm.health_mark().await?;
    // The command itself may fail.
    vm.shell(how).timeout(Duration::from_mins(2)).output().await?;
    let mut pause = Duration::from_millis(100);
    for _ in 0..8 {
        let findings = vm.health(&mark).await?;
        if findings.iter().any(|finding| finding.ailment == ailment) {
            return Ok(());
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    panic!("{ailment} is not found after `{how}`: {:?}", vm.health(&mark).await?);
}

#[fleetbox::test(allow_health = ".")]
async fn what_ails_a_guest_is_found(vm: Vm) -> Result<()> {
    // The journal daemon of a fork still has the golden snapshot's id.
    let rotated = "sudo journalctl --rotate; find /var/log/journal -mindepth 1 -type d ! -name $(cat /etc/machine-id)";
    assert_eq!(vm.ssh(rotated).await?, "", "journalctl does not read this directory");
    let mark = vm.health_mark().await?;
    assert_eq!(vm.health(&mark).await?, [], "a healthy guest has findings");
    provoked(&vm, Ailment::FailedUnit, "sudo systemd-run -q --unit broken false").await?;
    let between = Some(std::time::SystemTime::now());
    provoked(&vm, Ailment::Segfault, "python3 -c 'import ctypes; ctypes.string_at(0)'").await?;
    for finding in vm.health(&mark).await? {
        let is_first = finding.ailment == Ailment::FailedUnit;
        assert!(finding.at.is_some() && (finding.at < between) == is_first, "{finding:?}");
    }
    let hog = "sudo systemd-run -q --wait -p MemoryMax=30M -p MemorySwapMax=0 python3 -c 'x = bytearray(1 << 28)'";
    provoked(&vm, Ailment::OomKill, hog).await?;
    let cycle = "for pair in 'one two' 'two one'; do set -- $pair; \
        printf '[Unit]\\nAfter=%s.service\\nWants=%s.service\\n[Service]\\nType=oneshot\\nExecStart=/bin/true\\n' $2 $2 | \
        sudo tee /run/systemd/system/$1.service >/dev/null; done; \
        printf '[Unit]\\nRequires=one.service two.service\\nAfter=one.service two.service\\n' | \
        sudo tee /run/systemd/system/round.target >/dev/null; \
        sudo systemctl daemon-reload; sudo systemctl start round.target";
    provoked(&vm, Ailment::OrderingCycle, cycle).await?;
    let hang = "sudo sh -c 'echo 1 > /proc/sys/kernel/hung_task_timeout_secs; \
        truncate -s 64M /tmp/fs && mke2fs -q /tmp/fs && mkdir -p /tmp/mnt && mount -o loop /tmp/fs /tmp/mnt && \
        fsfreeze -f /tmp/mnt && (touch /tmp/mnt/x & sleep 5; fsfreeze -u /tmp/mnt)'";
    provoked(&vm, Ailment::HungTask, hang).await?;
    // Only the journal has this line, and as its first after the mark.
    provoked(
        &vm,
        Ailment::Segfault,
        "sudo dmesg -n 1; python3 -c 'import ctypes; ctypes.string_at(0)'",
    )
    .await?;
    provoked(&vm, Ailment::Oops, "sudo sysctl kernel.tainted=128").await?;
    provoked(&vm, Ailment::Unreadable, "sudo chmod a-x /usr/bin/journalctl").await?;
    vm.destroy().await
}

#[fleetbox::test(allow_health = ".")]
async fn no_log_limit_hides_a_failure_after_a_flood(vm: Vm) -> Result<()> {
    vm.ssh("! sudo systemd-run -q --wait --unit before-the-mark false").await?;
    let mark = vm.health_mark().await?;
    vm.command("sh").args(["-ec", include_str!("guest/flood.sh")]).sudo().run().await?;
    let findings = vm.health(&mark).await?;
    let counts = ["before-the-mark", "logged.service", "suppressed.service", "last-crash["]
        .map(|text| findings.iter().filter(|finding| finding.line.contains(text)).count());
    assert_eq!(counts, [0, 1, 1, 1], "{findings:#?}");
    Ok(())
}

#[fleetbox::test(requires(disk_faults), allow_health = ".")]
async fn a_bad_disk_is_found(vm: Vm) -> Result<()> {
    let mark = vm.health_mark().await?;
    let bad = vm.disk("root").write_errors().apply().await?;
    // The guest may never answer, because it may not be able to read its shell from the disk any more.
    let write = "dd if=/dev/zero of=/var/tmp/x bs=1M count=1 conv=fsync; mkdir /var/tmp/y; sync";
    drop(vm.shell(write).timeout(Duration::from_secs(20)).output().await);
    let mut pause = Duration::from_millis(200);
    let mut found = Ok(Vec::new());
    let both = |found: &Result<Vec<fleetbox::Finding>>| {
        let Ok(found) = found else { return false };
        let has = |ailment| found.iter().any(|finding| finding.ailment == ailment);
        has(Ailment::IoError) && has(Ailment::ReadOnly)
    };
    for _ in 0..8 {
        // At times the guest cannot read its journal.
        found = vm.health(&mark).await;
        if both(&found) {
            break;
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    assert!(both(&found), "{found:?}");
    drop(bad);
    vm.destroy().await
}

#[fleetbox::test(allow_health = ".")]
async fn a_panic_is_found_on_the_console_of_a_dead_guest(vm: Vm) -> Result<()> {
    let mark = vm.health_mark().await?;
    // The text alone ends no command.
    vm.ssh("echo '<0>Kernel panic - not syncing: a hoax' | sudo tee /dev/kmsg; sleep 5").await?;
    for line in ["echo c | sudo tee /proc/sysrq-trigger", "true"] {
        let error = vm.shell(line).timeout(Duration::from_mins(2)).output().await.unwrap_err();
        assert!(error.report().contains("sysrq_handle_crash"), "{error:?}");
    }
    let findings = vm.health(&mark).await?;
    assert!(findings.iter().any(|finding| finding.ailment == Ailment::Panic), "{findings:?}");
    vm.destroy().await
}

/// Fails on purpose, for the test above, which runs it in a process of its own.
#[test]
#[ignore = "fails on purpose"]
fn fills_its_disk() {
    let test = fleetbox::testing::Test::new("health::fills_its_disk");
    test.vm(|vm| vm.memory_mib(crate::MEMORY_MIB))
        .run(async |vm: Vm| -> Result<()> {
            vm.ssh("sudo fallocate -l $(df --output=avail -B1 / | tail -n 1) /big").await?;
            vm.ssh("sudo dd if=/dev/zero of=/more bs=1M status=none").await.map(drop)
        })
        .unwrap();
}

#[cfg(feature = "unstable-fake")]
#[tokio::test]
async fn what_a_stock_kernel_is_not_made_to_say_is_found_on_a_console() -> Result<()> {
    use std::io::Write;
    let fake = Vm::builder(unique("ill")).backend(fleetbox::Backend::Fake).ephemeral(true);
    let vm = fake.start().await?;
    let mark = vm.health_mark().await?;
    let mut console = std::fs::File::options().append(true).open(vm.console_path()).unwrap();
    for line in [
        "[ 1.0] BUG: kernel NULL pointer dereference, address: 0000000000000008",
        "[ 2.0] watchdog: BUG: soft lockup - CPU#0 stuck for 26s! [kworker/0:1:7]",
        "[ 3.0] kernel BUG at mm/slub.c:435!",
        "[ 4.0] EXT4-fs (vda1): Remounting filesystem read-only",
    ] {
        writeln!(console, "{line}").unwrap();
    }
    let found: Vec<Ailment> = vm.health(&mark).await?.iter().map(|f| f.ailment).collect();
    assert_eq!(found, [Ailment::Oops, Ailment::SoftLockup, Ailment::Bug, Ailment::ReadOnly]);
    vm.destroy().await
}

#[cfg(feature = "unstable-fake")]
#[test]
fn no_later_step_of_a_test_hides_an_oops() {
    use std::io::Write;

    use crate::testing::{failure, test};
    for step in ["power-cut", "revert", "remove", "add"] {
        let body = async |nodes: fleetbox::Cluster| -> Result<()> {
            let vm = if step == "add" {
                nodes.add(&format!("{}-2", nodes.name())).await?
            } else {
                nodes[0].clone()
            };
            let saved =
                if step == "revert" { Some(vm.snapshot(&unique("oops")).await?) } else { None };
            let mut console = std::fs::File::options().append(true).open(vm.console_path())?;
            writeln!(console, "[ 3.0] kernel BUG at mm/slub.c:435!")?;
            if step == "power-cut" {
                vm.power_cut().await?;
                vm.power_on().await?;
            } else if step == "remove" {
                nodes.remove(vm.name()).await?;
            } else if let Some(saved) = saved {
                vm.revert().await?;
                vm.destroy().await?;
                saved.remove()?;
            }
            Ok(())
        };
        let said = failure(|| test("hidden_oops").vms(1).run(body));
        assert!(said.contains("mm/slub.c:435"), "{step}: {said}");
    }
}

#[cfg(feature = "unstable-fake")]
#[test]
fn a_member_that_another_handle_has_restarted_is_healthy() -> Result<()> {
    crate::testing::test("restarted").vms(2).run(async |nodes: fleetbox::Cluster| {
        nodes[0].stop().await?;
        nodes.add(nodes[0].name()).await.map(drop)
    })
}

mod slow {
    use super::*;

    /// The test fails with the body's own error, and evidence is collected although the guest has no space left.
    #[test]
    fn a_guest_that_fills_its_disk_leaves_all_that_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let output = child::test("health::fills_its_disk")
            .env("FLEETBOX_BUNDLE_DIR", dir.path())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if let Some((_, why)) = said.split_once(" skipped: ") {
            return crate::require::skipped(why.lines().next().unwrap_or_default());
        }
        assert!(!output.status.success() && said.contains("No space left on device"), "{said}");
        let page = said.split_whitespace().find(|word| word.ends_with("index.html"));
        let page = Path::new(page.unwrap_or_else(|| panic!("no page in {said}")));
        assert!(page.starts_with(dir.path()));
        assert!(std::fs::read_to_string(page).unwrap().contains("No space left on device"));
        let members =
            std::fs::read_dir(page.parent().unwrap()).unwrap().map(|entry| entry.unwrap());
        let member = members.map(|entry| entry.path()).find(|path| path.is_dir()).unwrap();
        for file in ["journal.txt", "processes.txt", "network.txt"] {
            let told = std::fs::read(member.join(file)).unwrap_or_else(|e| panic!("{file}: {e}"));
            assert!(told.len() > 100, "{file} has {} bytes", told.len());
        }
        let vm = member.file_name().unwrap().to_str().unwrap();
        assert!(Vm::find(vm).is_err(), "{vm} is still there");
    }
}
