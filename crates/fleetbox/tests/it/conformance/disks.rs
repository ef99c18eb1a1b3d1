//! Scenarios for faults of the root disk.

use fleetbox::{Result, Vm};

use super::shapes::lean;
use super::{can, has_guest};
use crate::shared::Scenarios;

/// Reads from the disk without the guest's cache. Returns the time in seconds.
async fn read_disk(vm: &Vm, kib: u32) -> Result<f64> {
    let count = kib / 64;
    let dd = format!("dd if=/dev/vda of=/dev/null bs=64k count={count} iflag=direct status=none");
    let line = format!("s=$(date +%s%N); {dd} && echo $((($(date +%s%N) - s) / 1000))");
    let output = vm.command("sh").args(["-c", &line]).sudo().run().await?;
    let us: f64 = String::from_utf8_lossy(&output.stdout).trim().parse().expect("microseconds");
    Ok(us / 1e6)
}

#[fleetbox::test(with = lean, requires(disk_faults))]
async fn on_one_fork(vm: &Vm) -> Result<()> {
    Scenarios::on(vm)
        .then(a_slow_disk_is_as_slow_as_asked)
        .then(a_bad_disk_is_listed_until_it_is_healed)
        .run()
        .await
}

async fn a_slow_disk_is_as_slow_as_asked(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    let free = read_disk(vm, 1024).await?;
    let slow = vm.disk("root").kib_per_s(256).apply().await?;
    let slowed = read_disk(vm, 1024).await?;
    // Other programs in the guest may use the disk, too, and the limit does not apply to the first tenth of a second.
    assert!(slowed > 3.0 && slowed > free, "{slowed} s, and {free} s without");
    slow.heal().await?;
    let healed = read_disk(vm, 1024).await?;
    assert!(healed < slowed, "{healed} s, and {slowed} s before");
    Ok(())
}

#[fleetbox::test(with = lean, requires(disk_faults), allow_health = ".")]
async fn a_disk_that_fails_reads_says_so(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    // This first read loads the command's own files into the guest's memory.
    read_disk(vm, 64).await?;
    let failing = vm.disk("root").read_errors().apply().await?;
    let error = read_disk(vm, 64).await.unwrap_err();
    failing.heal().await?;
    assert!(error.output().is_some(), "{}", error.report());
    read_disk(vm, 64).await.map(drop)
}

#[fleetbox::test(with = lean, allow_health = ".")]
async fn a_full_disk_has_no_space(vm: &Vm) -> Result<()> {
    needs!(can(vm).await?.disk_fill, "disk to fill");
    vm.fill_disk(0).await?;
    let refused = vm.ssh("head -c 1M /dev/zero > more").await.unwrap_err();
    assert!(refused.report().contains("No space left"), "{}", refused.report());
    vm.fill_disk(64).await?;
    vm.ssh("head -c 40M /dev/zero > more").await?;
    let refused = vm.ssh("head -c 40M /dev/zero > again").await.unwrap_err();
    assert!(refused.report().contains("No space left"), "{}", refused.report());
    vm.ssh("rm more again").await?;
    vm.heal_disk().await?;
    vm.ssh("head -c 100M /dev/zero > more && rm more").await.map(drop)
}

#[fleetbox::test(with = lean, requires(disk_faults), allow_health = ".")]
async fn a_disk_that_fails_writes_says_so(vm: &Vm) -> Result<()> {
    needs!(has_guest(vm).await?, "guest");
    let write = "echo word > file && sync file";
    vm.ssh(write).await?;
    let failing = vm.disk("root").write_errors().apply().await?;
    let error = vm.ssh(write).await.unwrap_err();
    assert!(error.output().is_some(), "{}", error.report());
    failing.heal().await?;
    // The file system refuses writes until the guest boots again.
    vm.power_cut().await
}

async fn a_bad_disk_is_listed_until_it_is_healed(vm: &Vm) -> Result<()> {
    let bad = vm.disk("root").iops(1000).apply().await?;
    let cluster = fleetbox::Cluster::find(&vm.info().await?.cluster)?;
    // Healing the cluster's network does not heal disks.
    cluster.heal().await?;
    let faults = cluster.faults().await?;
    assert_eq!(faults.len(), 1);
    assert_eq!(faults[0].what.to_string(), format!("disk {} --iops 1000", vm.name()));
    bad.keep().await?;
    vm.heal_disk().await?;
    assert!(cluster.faults().await?.is_empty());
    Ok(())
}
