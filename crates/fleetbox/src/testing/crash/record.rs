//! Owns the one run of a crash test's set-up and workload: the disk, its file system, and the recording.

use std::sync::Arc;

use tokio::sync::Notify;

use super::{CrashTest, DIR, DISK, FileSystem, told};
use crate::api::health::Finding;
use crate::api::health::check::{fails_kernel_check, health_report};
use crate::api::vm::Vm;
use crate::api::vm::recording::Marks;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::engine::Engine;
use crate::model::crash::{DiskEvent, RECORDING_MIB_MAX, SECTOR_BYTES};
use crate::model::disk::Disk;
use crate::model::spec::Name;
use crate::ssh::Command;
use crate::testing::trial::overdue;

const MOUNT: &str = r#"mount -t "$type" -o "$options" "$(readlink -f "$device")" "$dir""#;
const STAMP: &str = "/run/fleetbox-crash-test";

/// A command of root that has the variables `device`, `dir`, `type` and `options`, and the function `attach`, which mounts.
pub(super) fn as_root(vm: &Vm, (file_system, options): (&str, &str), script: &str) -> Command {
    let device = Disk::blank(DISK, "1").guest_path();
    let script = format!(
        "PATH=$PATH:/usr/sbin:/sbin device={device} dir={DIR} type=$0 options=$1\nattach() {{ {MOUNT}; }}\n{script}"
    );
    let mut command = vm.command("sh");
    command.args(["-c", &script, file_system, options]).sudo().for_fleetbox();
    command
}

async fn run(test: &CrashTest, vm: &Vm, script: &str) -> Result<String> {
    let output = as_root(vm, (test.file_system.as_str(), &test.mount_options), script)
        .timeout(test.timeout)
        .output()
        .await?;
    told(&output).map(|()| output.stdout_text())
}

async fn within(
    test: &CrashTest,
    what: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    match tokio::time::timeout(test.timeout, work).await {
        Ok(done) => done.map_err(|e| e.within(format!("{what} has failed"))),
        Err(_) => Err(Error::new(ErrorKind::TimedOut, overdue(what, test.timeout))
            .hint("start servers in the background, or raise the workload's timeout")),
    }
}

/// Leaves the disk with what the set-up wrote, and not mounted.
pub(super) async fn prepare(
    test: &CrashTest,
    vm: &Vm,
    setup: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (mkfs, package) = match test.file_system {
        // Otherwise the kernel writes the inode tables during the workload.
        FileSystem::Ext4 => ("mkfs.ext4 -qF -b 4096 -E lazy_itable_init=0", "e2fsprogs"),
        FileSystem::Xfs => ("mkfs.xfs -qf", "xfsprogs"),
        FileSystem::Btrfs => ("mkfs.btrfs -qf", "btrfs-progs"),
    };
    test.narrator.say(&format!("making {} at {DIR}", test.file_system));
    vm.attach_disk(Disk::blank(DISK, &test.size).durable()).await?;
    // An earlier test in this machine has left the disk mounted, and its workload may be ending just now.
    let free = r#"for look in $(seq 50); do findmnt -S "$device" >/dev/null && ! umount -q "$device" 2>/dev/null || exit 0; sleep 0.1; done; false"#;
    run(test, vm, free).await.map_err(|e| {
        e.within(format!("{DIR} is still in use"))
            .hint("end the processes of the earlier crash test, or use another machine")
    })?;
    let make = format!(
        r#"{mkfs} "$device" && mkdir -p "$dir" && attach && chown {}: "$dir""#,
        vm.record().user
    );
    run(test, vm, &make).await.map_err(|e| {
        e.within(format!("cannot make {} at {DIR}", test.file_system)).hint(format!(
            "the guest needs the package {package}, a size of 300M or more, and valid mount options"
        ))
    })?;
    test.narrator.say("running the set-up");
    within(test, "the set-up", setup).await?;
    let unmounted = run(test, vm, r#"umount "$dir""#).await;
    unmounted.map(drop).map_err(|e| {
        e.within(format!("cannot unmount {DIR} after the set-up")).hint(
            "end the set-up's processes; start servers in the workload, and again in the check",
        )
    })
}

/// Records from the mount until all that the workload wrote is on the disk.
pub(super) async fn workload(
    test: &CrashTest,
    vm: &Vm,
    into: &Name,
    workload: impl Future<Output = Result<()>>,
) -> Result<Vec<DiskEvent>> {
    test.narrator.say("recording the workload");
    let began = Arc::new(Notify::new());
    let tell = began.clone();
    let engine = vm.engine().telling([ProgressSink::new(move |_| tell.notify_one())]);
    let work = async {
        began.notified().await;
        run(test, vm, &format!("touch {STAMP} && attach")).await?;
        let slow = match test.flush_delay {
            Some(delay) => Some(vm.disk(DISK).flush_delay(delay).apply().await?),
            None => None,
        };
        within(test, "the workload", workload).await?;
        drop(slow);
        // A kernel that is left alone commits its journal after 5 s, and writes the data after 30 s. These syncs have that order.
        let settle = format!(
            r#"find "$dir" -cnewer {STAMP} -printf changed -quit; touch "$dir" && sync "$dir" && sync -f "$dir""#
        );
        if run(test, vm, &settle).await?.is_empty() {
            return Err(Error::refused(
                format!("the workload wrote nothing to {DIR}"),
                format!("let the program keep its files below {DIR}"),
            ));
        }
        Marks::of(vm, DISK, DIR).end().await
    };
    tokio::try_join!(
        engine.record_writes(vm.id(), DISK.to_owned(), into.clone(), test.limit_mib),
        work
    )?;
    events(&engine, into).await
}

/// A recording from a broken kernel proves nothing. Other findings are only shown: workloads crash their programs on purpose.
pub(super) fn check_health(test: &CrashTest, findings: &[Finding]) -> Result<()> {
    if findings.iter().any(fails_kernel_check) {
        return Err(Error::new(
            ErrorKind::CommandFailed,
            "the guest kernel is not healthy after the workload",
        )
        .detail(health_report(findings))
        .hint("if this is expected, match it with `allow_health` or --allow-health"));
    }
    if !findings.is_empty() {
        test.narrator
            .say(&format!("warning: problems during the workload:\n{}", health_report(findings)));
    }
    Ok(())
}

/// Another host's answer must not describe more than a recording can have.
pub(super) async fn events(engine: &Engine, of: &Name) -> Result<Vec<DiskEvent>> {
    let events = engine.recorded_writes(of.clone()).await?;
    let bytes = |event: &DiskEvent| {
        SECTOR_BYTES + if let DiskEvent::Write(_, bytes) = event { u64::from(*bytes) } else { 0 }
    };
    if events.iter().map(bytes).sum::<u64>() >> 20 > RECORDING_MIB_MAX.into() {
        return Err(Error::new(
            ErrorKind::SnapshotUnusable,
            format!("the recording of {of} is larger than its limit"),
        ));
    }
    Ok(events)
}
