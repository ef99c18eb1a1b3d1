//! The recipe that tests the failover of a multipath disk.

use fleetbox::Vm;

#[fleetbox::test(
    image = "debian-12-storage",
    memory_mib = 1024,
    disk_slots = 3,
    allow_health = "I/O error"
)]
#[ignore = "needs the image debian-12-storage"]
async fn writes_go_on_when_a_controller_fails(vm: Vm) -> fleetbox::Result<()> {
    let sh = async |line: &str| vm.shell(line).sudo().run().await;
    let san = vm.attach_disk("san:64M,multipath").await?;
    let way = |number| format!("round-robin 0 1 1 ${number} 1");
    // The first controller is the one in use.
    sh(&format!(
        "set -- /dev/disk/by-path/*-scsi-*
         dmsetup create san --table \"0 $(blockdev --getsz {san}) multipath 0 0 2 1 {} {}\"",
        way(1),
        way(2)
    ))
    .await?;
    sh("mkfs.ext4 /dev/mapper/san && mount /dev/mapper/san /mnt").await?;

    let _broken = vm.disk("san").controller(0).read_errors().write_errors().apply().await?;
    sh("echo kept >/mnt/file && sync /mnt/file").await?;
    assert!(vm.ssh("sudo dmesg").await?.contains("Failing path"));
    assert_eq!(vm.ssh("dd if=/mnt/file iflag=direct bs=4096").await?, "kept");
    Ok(())
}
