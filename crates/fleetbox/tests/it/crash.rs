//! Tests crash testing, recordings and write cache faults in real guests. The tests with real programs are in
//! `examples/lost-writes`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use fleetbox::testing::{
    CrashFailure, CrashModel, CrashOutcome, CrashReplay, CrashTest, CrashWarningKind,
};
use fleetbox::{ErrorKind, Result, Snapshot, Vm};

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part lost-writes runs it"]
async fn a_torn_write_is_shrunk_to_one_block_of_its_file(vm: Vm) -> Result<()> {
    let setup = "head -c 64k /dev/zero > '<b>'";
    let workload = "echo 'mark <i>'; mark begins; yes | dd of='<b>' bs=64k count=1 iflag=fullblock conv=notrunc,fdatasync";
    let check = r"bytes=$(tr -d '\0' < '<b>' | wc -c); echo $bytes; [ $((bytes % 65536)) = 0 ]";
    let report = CrashTest::new().run_shell(&vm, setup, workload, check).await?;
    let finding = report.finding.as_ref().unwrap();
    let blocks: Vec<_> =
        finding.lost_blocks.iter().map(|block| (block.bytes, block.file.as_deref())).collect();
    assert_eq!(blocks, [(4096, Some("/data/<b>"))], "{report}");
    assert!(
        finding.marks == ["<i>", "begins"]
            && finding.lost_marks.is_empty()
            && finding.message.contains("61440"),
        "{report}"
    );
    let page = std::fs::read_to_string(report.page.as_ref().unwrap())?;
    assert!(page.contains("&lt;b&gt;") && !page.contains("<b>") && !page.contains("<i>"));

    let replay = CrashReplay::find(&finding.name).await?;
    assert_eq!(replay.run_shell(None).await?.finding.unwrap().message, finding.message);
    Snapshot::find(&finding.name)?.remove()
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part lost-writes runs it"]
async fn mistakes_of_the_user_are_no_findings(vm: Vm) -> Result<()> {
    for (setup, workload, check, said) in [
        ("", "true", "true", "wrote nothing"),
        ("", "echo why >&2; false; mark never", "true", "exit code 1\nwhy"),
        ("", "mark $(seq 200)", "true", "is not a valid mark"),
        ("", "touch a", "ls b", "the check fails without a crash"),
        (
            "",
            "cd /; while :; do dd if=/dev/zero of=/data/a bs=1M count=1 conv=fsync; done",
            "true",
            "limit of 2 MiB",
        ),
        ("", "cd /; sleep 1000", "true", "the workload did not finish within 20s"),
        ("sleep 1000 &", "true", "true", "cannot unmount /data after the setup"),
    ] {
        let test = CrashTest::new().limit_mib(2).workload_timeout(Duration::from_secs(20));
        let error = test.run_shell(&vm, setup, workload, check).await.unwrap_err();
        assert!(error.report().contains(said), "{error:?}");
        assert_eq!(
            vm.revert().await.unwrap_err().kind(),
            ErrorKind::NotFound,
            "the snapshot is left"
        );
    }
    Ok(())
}

// The last workload zeroes the mounted superblock for a moment, and ext4's background thread may read it just then.
#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean, allow_health = "ext4lazyinit")]
#[ignore = "the part lost-writes runs it"]
async fn a_hang_a_panic_and_a_failed_mount_are_findings(vm: Vm) -> Result<()> {
    let magic = "sudo dd bs=1k count=1 conv=fsync";
    let device = "/dev/disk/by-id/virtio-crash-test";
    let breaks = format!(
        "{magic} if={device} skip=1 of=/run/good; for from in /dev/zero /run/good; do {magic} if=$from of={device} seek=1; done"
    );
    for (first, check, failure) in [
        ("", "[ -e a ] || sleep 1000", CrashFailure::Timeout),
        ("", "[ -e a ] || echo c | sudo tee /proc/sysrq-trigger", CrashFailure::Health),
        (&breaks, "true", CrashFailure::Mount),
    ] {
        let test = CrashTest::new().check_timeout(Duration::from_secs(15));
        let report = test.run_shell(&vm, "", &format!("{first}\ntouch a"), check).await?;
        assert_eq!(report.finding.as_ref().map(|it| it.failure), Some(failure), "{report}");
        Snapshot::find(&report.finding.unwrap().name)?.remove()?;
    }
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part lost-writes runs it"]
async fn what_a_check_leaves_in_its_fork_blames_no_state(vm: Vm) -> Result<()> {
    for (leaves, fresh) in [("", false), ("", true), ("cd /; sleep 1000 &", false)] {
        let test =
            CrashTest::new().models([CrashModel::Lazy]).forks(1).max_states(2).fresh_forks(fresh);
        let check = format!("mkdir /tmp/once; [ -z \"$(pidof sleep)\" ]; {leaves}");
        let report = test.run_shell(&vm, "", "touch a", &check).await?;
        assert!(
            report.to_string().starts_with("no crash state failed within the budget"),
            "{report}"
        );
        assert_eq!((report.checked, report.unconfirmed), (2, 0));
    }
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part lost-writes runs it"]
async fn a_failure_that_does_not_repeat_is_inconclusive(vm: Vm) -> Result<()> {
    let has_failed = Cell::new(false);
    let report = CrashTest::new().run(
        &vm,
        // A setup that ends the agent does no harm.
        async |vm| {
            vm.ssh("sudo kill -9 $(grep -lsx fleetbox-crash /proc/*/comm | cut -d / -f 3)")
                .await
                .map(drop)
        },
        async |_, marks| marks.shell("touch a; sync .; mark a").await,
        async |vm, marks| {
            assert!(!marks.is_empty() || has_failed.replace(true), "only once");
            vm.command("ls").current_dir("/data").args(marks).run().await.map(drop)
        },
    );
    let report = report.await?;
    assert_eq!(report.outcome(), CrashOutcome::Inconclusive, "{report}");
    assert_eq!(report.inconclusive[0].message, "only once");
    assert!(std::panic::catch_unwind(|| report.assert_passed()).is_err());
    // `run` has recorded only one model, and says so.
    let warnings: Vec<_> = report.warnings.iter().map(|warning| warning.kind).collect();
    assert_eq!(warnings, [CrashWarningKind::ModelNotCovered]);
    assert!(report.detects_loss && !report.is_exhaustive());
    Ok(())
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean, durable)]
#[ignore = "the part lost-writes runs it"]
async fn flushes_are_slow_and_a_cut_tears(vm: Vm) -> Result<()> {
    let device = vm.attach_disk("data:4M,durable").await?;
    vm.ssh("echo kept > file; sync").await?;
    let snapshot = vm.snapshot(&crate::unique("durable")).await?;
    vm.revert().await?;
    let slow = vm.disk("root").flush_delay(Duration::from_secs(3)).apply().await?;
    let began = Instant::now();
    vm.ssh("echo too >> file; sync file").await?;
    assert!(began.elapsed() >= Duration::from_secs(3));
    slow.heal().await?;
    vm.ssh(&format!("yes | sudo dd of={device} bs=1M count=1 iflag=fullblock oflag=direct"))
        .await?;
    vm.power_cut_torn(7).await?;
    vm.power_on().await?;
    let kept: usize =
        vm.ssh(&format!(r"sudo cat {device} | tr -d '\0' | wc -c")).await?.parse().unwrap();
    assert!(kept.is_multiple_of(4096) && (64..192).contains(&(kept / 4096)), "{kept}");
    assert_eq!(vm.ssh("cat file").await?, "kept\ntoo");
    snapshot.remove()
}

/// The content that a log of dm-log-writes gives each sector, at each flush and after each FUA.
fn durable_states(log: &[u8]) -> Vec<BTreeMap<u64, &[u8]>> {
    let number = |sector: &[u8], place: usize| u64::from_le_bytes(sector.as_chunks().0[place]);
    let mut sectors = log.chunks(512).skip(1);
    let mut disk = BTreeMap::new();
    let mut states = Vec::new();
    for _ in 0..number(log, 2) {
        let entry = sectors.next().unwrap();
        let [first, count, flags] = [0, 1, 2].map(|place| number(entry, place));
        states.extend((flags & 1 != 0).then(|| disk.clone()));
        disk.extend(
            (first..first + count)
                .map(|at| (at, if flags & 4 == 0 { sectors.next().unwrap() } else { &[] })),
        );
        states.extend((flags & 2 != 0).then(|| disk.clone()));
    }
    states.retain(|state| !state.is_empty());
    states.dedup();
    states
}

#[fleetbox::test(image = "debian-12-small", disk_slots = 1, lean)]
#[ignore = "the part lost-writes runs it"]
async fn the_recorder_agrees_with_dm_log_writes(vm: Vm) -> Result<()> {
    let device = vm.attach_disk("data:32M,durable").await?;
    let dir = tempfile::tempdir()?;
    vm.ssh(&format!("sudo mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 {device}")).await?;
    let recording = vm.disk("data").record(dir.path().join("log"), 16).await?;
    let script = format!(
        r#"truncate -s 8M /tmp/log; modprobe -a loop dm-log-writes; loop=$(losetup -f --show /tmp/log)
        dmsetup create logged --noudevsync --table "0 65536 log-writes {device} $loop"; mount /dev/dm-0 /mnt
        sqlite3 /mnt/db 'create table t(x); insert into t values(randomblob(50000)); insert into t values(2); delete from t'
        umount /mnt; blkdiscard -f -o 16M -l 1M /dev/dm-0; dd if=/dev/urandom of=/dev/dm-0 bs=4k count=1 conv=fsync
        dmsetup remove --noudevsync --retry logged; cat $loop"#
    );
    let kernels = vm.command("sh").args(["-ec", &script]).sudo().run().await?.stdout;
    recording.stop().await?;
    let ours = std::fs::read(dir.path().join("log"))?;
    assert_eq!((&ours[..16], &ours[24..28]), (&kernels[..16], &kernels[24..28]));
    let ours = durable_states(&ours);
    let kernels = durable_states(&kernels);
    assert!(
        ours.len() > 15 && ours == kernels,
        "{} states, and the kernel has {}",
        ours.len(),
        kernels.len()
    );
    Ok(())
}
