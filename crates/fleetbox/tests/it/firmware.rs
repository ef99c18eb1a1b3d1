//! Tests firmware boots. The image keeps its kernel on the EFI system partition, next to the stock boot loader, where
//! fleetbox does not look for kernels.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use fleetbox::{Backend, ErrorKind, Firmware, Result, State, Vm};
use gpt::mbr::ProtectiveMBR;
use gpt::{GptConfig, partition_types};

use crate::conformance::shapes::SMALL_IMAGE;
use crate::{require, unique};

/// The boot loader from Debian's package `grub-efi-amd64-signed`. It reads `/EFI/debian/grub.cfg`.
const LOADER: &str = "/usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed";
const SHIM: &str = "/usr/lib/shim/shimx64.efi.signed";
const FIRMWARE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
const SECTOR_BYTES: u64 = 512;
const MIB: u64 = 1 << 20;
const EFI_BYTES: u64 = 64 * MIB;
/// A kernel argument that only the loader's menu has. It proves that the loader booted the kernel.
const MARK: &str = "fleetbox.booted_by=grub";

/// Puts shim before the boot loader, as a distribution does.
fn with_shim(files: &mut Vec<(&str, Vec<u8>)>) {
    let first = std::mem::replace(&mut files[0].0, "EFI/BOOT/grubx64.efi");
    files.push((first, std::fs::read(SHIM).unwrap()));
}

#[tokio::test]
#[ignore = "needs shim-signed, and takes minutes"]
async fn secure_boot_starts_a_signed_kernel_only() -> Result<()> {
    let (plain, [signed, changed]) =
        (plain_image().await, [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let signed = hidden(&plain, signed.path(), with_shim);
    let changed = hidden(&plain, changed.path(), |files| {
        with_shim(files);
        files[1].1[1 << 20] ^= 1;
    });
    let [signed, changed] = [&signed, &changed].map(|image| image.to_str().unwrap());
    crate::recipes::secure_boot::only_the_signed_image_boots(signed, changed).await
}

#[tokio::test]
#[ignore = "needs grub-pc-bin"]
async fn a_bios_starts_the_boot_loader() -> Result<()> {
    /// The first sector after the partition table.
    const CORE_SECTOR: u8 = 34;
    let dir = tempfile::tempdir().unwrap();
    let (image, root, _) = copied(&plain_image().await, dir.path());
    let vm = Vm::builder(unique("bios")).memory_mib(512).cpus(1).ephemeral(true);
    let vm = vm.image(image.to_str().unwrap()).firmware(Firmware::Bios);
    assert_eq!(vm.clone().start().await.unwrap_err().kind(), ErrorKind::InvalidSpec);

    let [menu, core] = ["menu", "core"].map(|name| dir.path().join(name).display().to_string());
    let linux = format!("linux /vmlinuz root=PARTUUID={} ro console=ttyS0 {MARK}", root.part_guid);
    std::fs::write(&menu, format!("{linux}\ninitrd /initrd.img\nboot\n")).unwrap();
    let words = "-O i386-pc -p (hd0,gpt1)/ biosdisk part_gpt ext2 linux".split(' ');
    run(
        "grub-mkimage",
        &words.chain(["-c", &menu, "-o", &core]).map(OsStr::new).collect::<Vec<_>>(),
    );
    let [mut boot, mut core] =
        ["/usr/lib/grub/i386-pc/boot.img", &core].map(|file| std::fs::read(file).unwrap());
    // Each stage has the sector of the next one (GRUB's `boot.S` and `diskboot.S`).
    (boot[0x5c], core[0x1f4]) = (CORE_SECTOR, CORE_SECTOR + 1);
    let disk = File::options().write(true).open(&image).unwrap();
    disk.write_all_at(&boot[..440], 0).unwrap();
    disk.write_all_at(&core, u64::from(CORE_SECTOR) * SECTOR_BYTES).unwrap();
    let vm = vm.start().await?;
    assert!(vm.ssh("test ! -e /sys/firmware/efi && cat /proc/cmdline").await?.contains(MARK));
    vm.destroy().await
}

pub(crate) async fn plain_image() -> PathBuf {
    let images = fleetbox::images::list().await.unwrap();
    let image = images.into_iter().find(|image| image.reference == *SMALL_IMAGE);
    image.and_then(|image| image.path).expect("the image is in the cache")
}

/// A copy of the image, its partition with the root file system, and the name of that file system for [`debugfs`].
pub(crate) fn copied(plain: &Path, dir: &Path) -> (PathBuf, gpt::partition::Partition, String) {
    let image = dir.join("copy.raw");
    let copy = ["--sparse=always", "--reflink=auto"].map(OsStr::new);
    run("cp", &[copy[0], copy[1], plain.as_os_str(), image.as_os_str()]);
    // The cache is private. As root, the VMM runs as another user.
    std::fs::set_permissions(&image, std::fs::Permissions::from_mode(0o644)).unwrap();
    let table = GptConfig::new().open(plain).unwrap();
    let root = table.partitions().values().find(|p| p.is_used()).unwrap().clone();
    let ext4 = format!("{}?offset={}", image.display(), root.first_lba * SECTOR_BYTES);
    (image, root, ext4)
}

/// A copy of the image with its kernel moved to an EFI system partition. `change` gets that partition's files.
fn hidden(plain: &Path, dir: &Path, change: fn(&mut Vec<(&str, Vec<u8>)>)) -> PathBuf {
    let (image, root, ext4) = copied(plain, dir);
    let boot = debugfs(&ext4, "ls -p /boot");
    let named = |prefix: &str| {
        let name = boot.split('/').find(|name| name.starts_with(prefix));
        name.unwrap_or_else(|| panic!("no {prefix} in {boot}")).to_owned()
    };
    let mut files = vec![("EFI/BOOT/BOOTX64.EFI", std::fs::read(LOADER).unwrap())];
    for (name, target) in [(named("vmlinuz-"), "vmlinuz"), (named("initrd.img-"), "initrd")] {
        let file = dir.join(target);
        debugfs(&ext4, &format!("dump /boot/{name} {}", file.display()));
        debugfs(&ext4, &format!("rm /boot/{name}"));
        files.push((target, std::fs::read(&file).unwrap()));
    }
    let root_uuid = root.part_guid.to_string().to_lowercase();
    let menu = format!(
        "linux /vmlinuz root=PARTUUID={root_uuid} ro console=ttyS0 {MARK}\ninitrd /initrd\nboot\n"
    );
    files.push(("EFI/debian/grub.cfg", menu.into_bytes()));
    change(&mut files);
    let efi = partition(&image, root);
    write_efi(&image, efi, &files);
    image
}

/// Makes the disk longer and writes a new partition table. The root file system stays in its place, and the EFI system
/// partition follows it. Returns the offset of the EFI system partition.
fn partition(image: &Path, root: gpt::partition::Partition) -> u64 {
    let mut disk = File::options().read(true).write(true).open(image).unwrap();
    let disk_bytes = (root.last_lba + 1) * SECTOR_BYTES + EFI_BYTES + 4 * MIB;
    disk.set_len(disk_bytes).unwrap();
    let sectors = u32::try_from(disk_bytes / SECTOR_BYTES - 1).unwrap();
    ProtectiveMBR::with_lb_size(sectors).overwrite_lba0(&mut disk).unwrap();
    let mut table = GptConfig::new().writable(true).create_from_device(disk, None).unwrap();
    table.update_partitions([(1, root)].into()).unwrap();
    let efi = table
        .add_partition("efi", EFI_BYTES, partition_types::EFI, 0, Some(MIB / SECTOR_BYTES))
        .unwrap();
    let offset_bytes = table.partitions()[&efi].first_lba * SECTOR_BYTES;
    table.write().unwrap();
    offset_bytes
}

fn write_efi(image: &Path, offset_bytes: u64, files: &[(&str, Vec<u8>)]) {
    let mut volume = std::io::Cursor::new(vec![0; usize::try_from(EFI_BYTES).unwrap()]);
    fatfs::format_volume(&mut volume, fatfs::FormatVolumeOptions::new()).unwrap();
    {
        let fat = fatfs::FileSystem::new(&mut volume, fatfs::FsOptions::new()).unwrap();
        for (path, content) in files {
            let mut dir = fat.root_dir();
            let mut parts = path.split('/').peekable();
            while let Some(part) = parts.next() {
                if parts.peek().is_some() {
                    dir = dir.create_dir(part).unwrap();
                } else {
                    dir.create_file(part).unwrap().write_all(content).unwrap();
                }
            }
        }
    }
    let disk = File::options().write(true).open(image).unwrap();
    disk.write_all_at(volume.get_ref(), offset_bytes).unwrap();
}

pub(crate) fn debugfs(file_system: &str, request: &str) -> String {
    run("/usr/sbin/debugfs", &["-w", "-R", request, file_system].map(OsStr::new))
}

pub(crate) fn run(program: &str, args: &[&OsStr]) -> String {
    #[expect(clippy::disallowed_methods, reason = "the test makes an image with the host's tools")]
    let output = std::process::Command::new(program).args(args).output().unwrap();
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn an_image_with_a_hidden_kernel_boots_by_its_loader() -> Result<()> {
        if !require::can_boot_x86().await {
            return Ok(());
        }
        if let Some(missing) = [LOADER, FIRMWARE].iter().find(|file| !Path::new(file).is_file()) {
            require::missing(Backend::Qemu, &format!("there is no {missing}"));
            return Ok(());
        }
        let dir = tempfile::tempdir().unwrap();
        let image = hidden(&plain_image().await, dir.path(), |_| ());
        let name = unique("loader");
        // No package has a firmware for cloud-hypervisor, so this uses QEMU.
        let builder = Vm::builder(&name).backend(Backend::Qemu).memory_mib(1024);
        let vm = builder.image(image.to_str().unwrap()).start().await?;
        assert!(vm.ssh("cat /proc/cmdline").await?.contains(MARK));
        assert_eq!(
            vm.ssh("test -d /sys/firmware/efi && ls /boot | grep -c vmlinuz || true").await?,
            "0"
        );
        assert_eq!(vm.state().await?, State::Running);
        let saved = vm.snapshot(&name).await?;
        vm.destroy().await?;
        let fork = saved.fork(unique("loader"))?.ephemeral(true).start().await?;
        fork.reboot().await?;
        assert!(fork.ssh("cat /proc/cmdline").await?.contains(MARK));
        fork.destroy().await?;
        saved.remove()
    }
}
