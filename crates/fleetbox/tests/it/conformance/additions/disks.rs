//! Scenarios for extra disks. Their reads and writes bypass the guest's page cache.

use fleetbox::{Disk, ErrorKind, Result, Vm};

use super::{everything, has_guest};

/// udev may still be making a disk's links after a boot.
const SETTLE: &str = "udevadm settle";

/// Writes a text to the first block of a disk.
pub(super) async fn write(vm: &Vm, disk: &str, text: &str, flush: bool) -> Result<()> {
    let path = vm.disk(disk).path()?;
    let flush = if flush { ",fsync" } else { "" };
    let line =
        format!("printf {text} | sudo dd of={path} bs=4096 oflag=direct conv=nocreat,sync{flush}");
    vm.ssh(&format!("{SETTLE}; {line}")).await.map(drop)
}

pub(super) async fn read(vm: &Vm, disk: &str) -> Result<String> {
    let path = vm.disk(disk).path()?;
    let block =
        vm.ssh(&format!("{SETTLE}; sudo dd if={path} bs=4096 count=1 iflag=direct")).await?;
    Ok(block.trim_end_matches('\0').to_owned())
}

#[fleetbox::test(with = everything, allow_health = "I/O error")]
async fn are_as_described_and_fail_one_by_one(vm: Vm) -> Result<()> {
    needs!(has_guest(&vm).await?, "guest");
    for (name, columns, values) in [
        ("data", "SIZE,LOG-SEC,PHY-SEC,DISC-MAX,SERIAL", "64T 4096 4096 0B data"),
        ("twice", "SIZE,ROTA,WWN", "64M 1 0x5000c50015ea71ad"),
        ("log", "ROTA,LOG-SEC,PHY-SEC,DISC-GRAN", "0 512 4096 4K"),
        ("root", "SIZE", "20G"),
    ] {
        assert_eq!(
            vm.ssh(&format!("lsblk -dnro {columns} {}", vm.disk(name).path()?)).await?,
            values
        );
    }
    assert_eq!(vm.disk("other").path().unwrap_err().kind(), ErrorKind::NotFound);

    let failing = vm.disk("data").write_errors().apply().await?;
    write(&vm, "data", "lost", true).await.unwrap_err();
    write(&vm, "log", "fine", true).await?;
    failing.heal().await?;
    write(&vm, "data", "fine", true).await?;

    let working = "for path in $(lsblk -dnpro NAME,WWN | awk '/71ad/ { print $1 }'); do
        sudo dd if=$path of=/dev/null count=1 iflag=direct && echo; done | wc -l";
    let failing = vm.disk("twice").controller(1).read_errors().apply().await?;
    assert_eq!(vm.ssh(working).await?, "1");
    failing.heal().await?;
    assert_eq!(vm.ssh(working).await?, "2");
    Ok(())
}

#[fleetbox::test(with = everything, allow_health = "I/O error")]
async fn come_and_go_and_members_share_one(one: &Vm, two: &Vm) -> Result<()> {
    needs!(has_guest(one).await?, "guest");
    let kind = |refused: Result<String>| refused.unwrap_err().kind();

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "host").unwrap();
    file.as_file().set_len(1 << 20).unwrap();
    one.attach_disk(Disk::file("copy", file.path()).bus(fleetbox::Bus::Nvme)).await?;
    one.attach_disk(Disk::file("frozen", file.path()).read_only()).await?;
    assert_eq!(read(one, "copy").await?, "host");
    write(one, "copy", "guest", true).await?;
    write(one, "frozen", "guest", true).await.unwrap_err();
    assert_eq!(read(one, "frozen").await?, "host");
    assert!(std::fs::read(&file).unwrap().starts_with(b"host"));
    assert_eq!(kind(one.attach_disk("third:1G").await), ErrorKind::Conflict);
    assert_eq!(kind(one.attach_disk("copy:1G").await), ErrorKind::InvalidSpec);
    assert_eq!(one.snapshot("never").await.unwrap_err().kind(), ErrorKind::Unsupported);

    // A disk of the first boot can go, too, even while it fails.
    let failing = one.disk("twice").write_errors().apply().await?;
    one.detach_disk("twice").await?;
    one.detach_disk("twice").await?;
    failing.heal().await?;
    assert_eq!(one.ssh("ls /sys/block | grep -c ^sd").await?, "1");

    one.attach_disk("both:64M,shared,bus=scsi").await?;
    assert_eq!(kind(two.attach_disk("both:32M,shared").await), ErrorKind::Conflict);
    two.attach_disk("both:64M,shared").await?;
    write(one, "both", "hello", false).await?;
    assert_eq!(read(two, "both").await?, "hello");
    Ok(())
}
