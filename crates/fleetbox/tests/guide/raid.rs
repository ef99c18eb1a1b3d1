//! The recipe that tests LVM on a RAID.

use fleetbox::Vm;

#[fleetbox::test(
    image = "debian-12-storage",
    memory_mib = 1024,
    disk_slots = 3,
    allow_health = "I/O error"
)]
#[ignore = "needs the image debian-12-storage"]
async fn a_volume_survives_the_loss_of_a_disk(vm: Vm) -> fleetbox::Result<()> {
    let sh = async |line: &str| vm.shell(line).sudo().run().await;
    let left = vm.attach_disk("left:64M").await?;
    let right = vm.attach_disk("right:64M").await?;
    sh(&format!("mdadm --create /dev/md0 --run --assume-clean -l 1 -n 2 {left} {right}")).await?;
    sh("vgcreate pool /dev/md0 && lvcreate -n data -L 32M pool").await?;
    sh("mkfs.ext4 /dev/pool/data && mount /dev/pool/data /mnt").await?;

    let _broken = vm.disk("left").read_errors().write_errors().apply().await?;
    sh("echo kept >/mnt/file && sync").await?;
    assert!(vm.ssh("cat /proc/mdstat").await?.contains("[_U]"));

    let spare = vm.attach_disk("spare:64M").await?;
    sh(&format!("mdadm /dev/md0 --add {spare}")).await?;
    sh("timeout 60 sh -c 'until grep -q UU /proc/mdstat; do sleep 1; done'").await?;
    assert_eq!(vm.ssh("dd if=/mnt/file iflag=direct bs=4096").await?, "kept");
    Ok(())
}
