//! Tests single disk faults and a crash test's optional modes through the library, in real guests. The suite
//! `crash-modes` runs these tests together with the CLI's cases.

use std::cell::RefCell;

use fleetbox::testing::{CrashModel, CrashOutcome, CrashReplay, CrashTest, IoFault};
use fleetbox::{Disk, ErrorKind, Result, Snapshot, Vm};
use futures_util::FutureExt;

fn quick() -> CrashTest {
    CrashTest::new().models([CrashModel::Lazy]).forks(1)
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 2, lean, allow_health = "I/O error")]
#[ignore = "the part crash-modes runs it"]
async fn only_the_nth_write_or_flush_fails(vm: Vm) -> Result<()> {
    for (name, disk) in
        [("plain", Disk::blank("plain", "64M")), ("safe", Disk::blank("safe", "64M").durable())]
    {
        let path = vm.attach_disk(disk).await?;
        let four_writes = async |conversions: &str| {
            let write = format!(
                "dd of={path} bs=4k count=1 seek=$n iflag=fullblock oflag=direct conv={conversions}"
            );
            vm.ssh(&format!("for n in 0 1 2 3; do yes | sudo {write} 2>/dev/null; printf $?; done"))
                .await
        };
        let fault = vm.disk(name).fail_write(3).apply().await?;
        assert_eq!(four_writes("notrunc").await?, "0010", "{name}");
        let written =
            format!("sudo dd if={path} bs=16k count=1 iflag=direct | tr -d '\\0' | wc -c");
        assert_eq!(vm.ssh(&written).await?, "12288", "{name}");
        let second = vm.disk(name).write_errors().apply().await;
        assert_eq!(second.unwrap_err().kind(), ErrorKind::Conflict);
        fault.heal().await?;

        let fault = vm.disk(name).fail_flush(2).apply().await?;
        assert_eq!(four_writes("notrunc,fdatasync").await?, "0100", "{name}");
        fault.heal().await?;

        // Another impairment of the disk must not restart the count, and a healed fault must not strike later.
        let fault = vm.disk(name).fail_write(6).apply().await?;
        assert_eq!(four_writes("notrunc").await?, "0000", "{name}");
        let slow = vm.disk(name).iops(1000).apply().await?;
        assert_eq!(four_writes("notrunc").await?, "0100", "{name}");
        slow.heal().await?;
        fault.heal().await?;
        vm.disk(name).fail_write(1).apply().await?.heal().await?;
        assert_eq!(four_writes("notrunc").await?, "0000", "{name}");
    }
    let refused = vm.disk("root").fail_write(0).apply().await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidSpec);
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part crash-modes runs it"]
async fn a_workload_may_panic_after_an_io_error(vm: Vm) -> Result<()> {
    let report = quick().strict(true).io_errors([IoFault::Flush]).run_all(
        &vm,
        async |vm| vm.ssh("echo old > /data/f").await.map(drop),
        async |vm, marks| {
            vm.ssh("echo new 1<> /data/f && sync -d /data/f").await.unwrap();
            marks.add("saved").await
        },
        async |vm, marks| {
            assert!(marks.is_empty() || vm.ssh("cat /data/f").await? == "new");
            Ok(())
        },
    );
    let report = report.await?;
    report.assert_passed();
    assert_eq!((report.faults[0].points, report.faults[0].checked), (1, 1), "{report}");
    Ok(())
}

/// If the saved agent did not answer, runs would only get slower, which no other test notices.
#[fleetbox::test(image = "debian-12-small", disk_slots = 1)]
#[ignore = "the part crash-modes runs it"]
async fn runs_with_a_fault_use_the_saved_agent_even_if_logouts_kill_processes(
    vm: Vm,
) -> Result<()> {
    vm.ssh("echo KillUserProcesses=yes | sudo tee -a /etc/systemd/logind.conf").await?;
    vm.ssh("sudo systemctl restart systemd-logind").await?;
    let uses_saved = RefCell::new(Vec::new());
    let report = quick().max_states(1).io_errors([IoFault::Flush]).run_all(
        &vm,
        async |vm| vm.ssh("echo old > /data/f").await.map(drop),
        async |vm, marks| {
            let callers = vm.ssh("grep -sl 'lifelin[e]' /proc/[0-9]*/cmdline || true").await?;
            uses_saved.borrow_mut().push(!callers.is_empty());
            vm.ssh("echo new 1<> /data/f && sync -d /data/f").await?;
            marks.add("saved").await
        },
        async |_, _| Ok(()),
    );
    assert_eq!(report.await?.faults[0].checked, 1);
    // The first run is in the VM itself. The run without a fault and the one with it are in forks.
    assert_eq!(uses_saved.take(), [false, true, true]);
    assert_eq!(vm.ssh("grep -slx fleetbox-crash /proc/[0-9]*/comm || true").await?, "");
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part crash-modes runs it"]
async fn a_test_interrupted_during_its_snapshot_leaves_no_agent(vm: Vm) -> Result<()> {
    let crash_test = || {
        quick().max_states(1).io_errors([IoFault::Flush]).run_shell(
            &vm,
            "echo old > f",
            "echo new 1<> f && sync -d f && mark saved",
            r#"[ ! -s "$FLEETBOX_MARKS" ] || grep new f"#,
        )
    };
    let mut interrupted = Box::pin(crash_test());
    // The crash test only advances when it is polled, so it cannot get past the snapshot between two looks.
    while vm.ssh("ls /run/fleetbox-crash/calls || true").await?.is_empty() {
        assert!(interrupted.as_mut().now_or_never().is_none());
    }
    // Dropping the test would kill its agent. If the test's process dies instead, only the connection ends.
    vm.ssh("pgrep -x fleetbox-crash && sudo pkill -KILL -x fleetbox-agent").await?;
    vm.ssh("timeout 30 sh -c 'while pgrep -x fleetbox-crash; do sleep 0.1; done'").await?;

    drop(interrupted);
    assert_eq!(crash_test().await?.outcome(), CrashOutcome::Passed);
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part crash-modes runs it"]
async fn a_finding_of_each_mode_replays(vm: Vm) -> Result<()> {
    // The workload ignores a full disk and a failed flush. The recovery deletes the log too early.
    let workload = "echo new 1<> g; sync -d g || :; mark g
        echo new > t || :; sync t; mv t wal; sync .; mark f";
    let check = "if [ -e wal ]; then cat wal 1<> f; rm wal; sync .; sync f; fi
        while read -r mark; do grep new $mark; done";
    let test = quick().subsets(0).all_findings(true).recovery(true).max_recoveries(1);
    let test = test.io_errors([IoFault::Flush, IoFault::Full]).max_faults(2);
    let report = test.run_shell(&vm, "echo old | tee f g", workload, check).await?;
    let modes: Vec<_> = report
        .findings
        .iter()
        .map(|it| {
            (it.is_during_recovery, it.fault.map(|fault| (fault.kind, fault.page_cache_kept)))
        })
        .collect();
    let expected = [
        (true, None),
        (false, Some((IoFault::Flush, false))),
        (false, Some((IoFault::Full, true))),
    ];
    assert_eq!(modes, expected, "{report}");

    for finding in &report.findings {
        let replay = CrashReplay::find(&finding.name).await?;
        let again = replay.run_shell(None).await?.finding.expect("the replay passes");
        assert_eq!((&again.when, again.fault), (&finding.when, finding.fault));
        assert_eq!(replay.run_shell(Some("true")).await?.outcome(), CrashOutcome::Passed);
    }
    let name = &report.findings[0].name;
    assert_eq!(
        CrashReplay::find(&format!("{name}.4")).await.unwrap_err().kind(),
        ErrorKind::NotFound
    );
    Snapshot::find(name)?.remove()
}
