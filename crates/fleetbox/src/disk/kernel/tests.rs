//! Tests extracting kernels from file systems made by mke2fs, and refusing images that cannot boot.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;
use crate::model::machine::{Accel, Backend};

/// A file that has only the header of a kernel.
fn kernel(arch: Arch) -> Vec<u8> {
    let mut kernel = vec![0; 4096];
    match arch {
        Arch::X86_64 => kernel[0x202..0x206].copy_from_slice(b"HdrS"),
        Arch::Aarch64 => kernel[56..60].copy_from_slice(b"ARM\x64"),
    }
    kernel
}

type Files<'a> = &'a [(&'a str, &'a [u8])];

/// An image of one ext4 file system with `files`, without partitions; `None` if mke2fs is missing.
fn image(dir: &Path, arch: Arch, files: &[(&str, &[u8])]) -> Option<CachedImage> {
    let root = dir.join("root");
    std::fs::create_dir_all(root.join("etc")).unwrap();
    std::fs::write(root.join("etc/fstab"), "LABEL=x / ext4 defaults 0 1\n").unwrap();
    for (path, content) in files {
        let path = root.join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    let path = dir.join("image.raw");
    let mke2fs = ["/usr/sbin/mke2fs", "/sbin/mke2fs"].iter().find(|p| Path::new(p).exists());
    let Some(mke2fs) = mke2fs else {
        crate::base::skip::missing("mke2fs");
        return None;
    };
    let status = Command::new(mke2fs)
        .args(["-q", "-t", "ext4", "-d"])
        .args([&root, &path])
        .arg("8M")
        .stdout(std::process::Stdio::null())
        .status()
        .unwrap();
    assert!(status.success());
    Some(cached_image(path, arch))
}

fn cached_image(path: PathBuf, arch: Arch) -> CachedImage {
    CachedImage {
        _in_use: None,
        reference: "test".to_owned(),
        size_bytes: path.metadata().unwrap().len(),
        path,
        digest: "d".repeat(64),
        arch,
        layers: Vec::new(),
    }
}

/// The seeds must pass the reader's checks: without them, fuzzing would reach little of its code.
#[cfg(feature = "unstable-fuzz")]
#[test]
fn fuzzing_begins_with_images_whose_kernel_is_found() {
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/image");
    for (seed, kernel, initrd) in [
        ("grub", "/boot/vmlinuz-6", "/boot/initrd.img-6"),
        ("bls", "/boot/vmlinuz-6", "/boot/initramfs-6.img"),
        ("linked", "/boot/vmlinuz-6", "/boot/initrd.img-6"),
        ("mbr", "/boot/vmlinuz-6", "/boot/initrd.img-6"),
        ("gpt", "/boot/vmlinuz-6", "/boot/initrd.img-6"),
    ] {
        let disk = crate::sys::memory_file::sparse_file(&std::fs::read(seeds.join(seed)).unwrap());
        let budget = ReadBudget::new();
        let partitions = find::read_partitions(&disk, seed).unwrap();
        assert_eq!(partitions[0].uuid.is_some(), ["mbr", "gpt"].contains(&seed), "{seed}");
        let found = find::find_boot(&disk, &budget, &partitions, seed)
            .unwrap_or_else(|e| panic!("{seed}: {e}"));
        assert_eq!((&*found.kernel, found.initrd.as_deref()), (kernel, Some(initrd)), "{seed}");
        let packed = found.volume.read(initrd, 1 << 20).unwrap();
        assert!(initrd::decompress(&packed).is_some(), "{seed}");
    }
}

/// A disk on which one read fails, after `good_reads` others.
struct FlakyDisk {
    file: File,
    good_reads: std::cell::Cell<i64>,
}

impl disk::ImageDisk for FlakyDisk {
    fn length_bytes(&self) -> std::io::Result<u64> {
        self.file.length_bytes()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<()> {
        if self.good_reads.replace(self.good_reads.get() - 1) == 0 {
            return Err(std::io::Error::other("the host's disk failed"));
        }
        FileExt::read_exact_at(&self.file, buffer, offset)
    }
}

#[test]
fn no_read_error_of_the_host_changes_what_an_image_boots() {
    let dir = tempfile::tempdir().unwrap();
    let files: Files<'_> = &[
        ("boot/grub/grub.cfg", b"menuentry a {\nlinux /boot/vmlinuz-1 wanted\n}\n"),
        ("boot/vmlinuz-1", b"chosen"),
        ("boot/vmlinuz-2", b"newer"),
    ];
    let Some(image) = image(dir.path(), Arch::X86_64, files) else { return };
    let disk = FlakyDisk { file: File::open(&image.path).unwrap(), good_reads: (-1).into() };
    let partitions = find::read_partitions(&disk, "it").unwrap();
    for good_reads in 0.. {
        disk.good_reads.set(good_reads);
        match find::find_boot(&disk, &ReadBudget::new(), &partitions, "it") {
            Err(error) => assert_eq!(error.kind(), ErrorKind::Io, "{}", error.report()),
            Ok(found) => {
                assert!(disk.good_reads.get() >= 0, "the failure of read {good_reads} was ignored");
                return assert_eq!(found.kernel, "/boot/vmlinuz-1");
            }
        }
    }
}

async fn source(dir: &Path, image: &CachedImage) -> Result<BootSource> {
    let paths = Paths::at(&dir.join("home")).unwrap();
    extract(&paths, image, &ProgressSink::default()).await
}

async fn taken_out(dir: &Path, image: &CachedImage) -> Result<BootFiles> {
    match source(dir, image).await? {
        BootSource::Kernel(files) => Ok(files),
        other => panic!("nothing was taken out: {other:?}"),
    }
}

#[tokio::test]
async fn the_newest_kernel_is_taken_when_nothing_else_is_said() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    let files: &[(&str, &[u8])] = &[
        ("boot/vmlinuz-6.1.0-9", &kernel),
        ("boot/vmlinuz-6.1.0-10", &kernel),
        ("boot/initrd.img-6.1.0-9", b"old"),
        ("boot/initrd.img-6.1.0-10", b"new"),
    ];
    let Some(image) = image(dir.path(), Arch::X86_64, files) else { return };
    let found = taken_out(dir.path(), &image).await.unwrap();
    assert_eq!(std::fs::read(found.initrd.as_ref().unwrap()).unwrap(), b"new");
    assert!(found.cmdline.starts_with("root=UUID="), "{}", found.cmdline);
    std::fs::remove_file(&image.path).unwrap();
    assert_eq!(taken_out(dir.path(), &image).await.unwrap(), found, "from the cache");
}

#[tokio::test]
async fn grubs_default_wins_and_its_arguments_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    let grub = b"menuentry 'x' {\n linux /vmlinuz-1 root=/dev/sda1 ro quiet console=tty0 net.ifnames=0\n initrd /initrd-1\n}\n";
    let files: &[(&str, &[u8])] = &[
        ("boot/vmlinuz-1", &kernel),
        ("boot/vmlinuz-2", &kernel),
        ("boot/initrd-1", b"one"),
        ("boot/grub/grub.cfg", grub),
    ];
    let Some(image) = image(dir.path(), Arch::X86_64, files) else { return };
    let found = taken_out(dir.path(), &image).await.unwrap();
    assert_eq!(std::fs::read(found.initrd.unwrap()).unwrap(), b"one");
    assert!(found.cmdline.contains(" ro net.ifnames=0"), "{}", found.cmdline);
    assert!(!found.cmdline.contains("console") && !found.cmdline.contains("quiet"));
}

#[tokio::test]
async fn a_gzipped_arm_kernel_is_unpacked() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::Aarch64);
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&kernel).unwrap();
    let files: &[(&str, &[u8])] = &[("boot/vmlinuz-6", &encoder.finish().unwrap())];
    let Some(image) = image(dir.path(), Arch::Aarch64, files) else { return };
    let found = taken_out(dir.path(), &image).await.unwrap();
    assert_eq!(std::fs::read(&found.kernel).unwrap(), kernel);
    assert_eq!(found.initrd, None);
}

#[tokio::test]
async fn what_cannot_boot_is_refused_by_its_reason() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::Aarch64);
    let cases: [(&str, Files<'_>); 2] =
        [("no kernel in", &[]), ("not a kernel for x86_64", &[("boot/vmlinuz-1", &kernel)])];
    for (i, (reason, files)) in cases.into_iter().enumerate() {
        let dir = dir.path().join(i.to_string());
        std::fs::create_dir(&dir).unwrap();
        let Some(image) = image(&dir, Arch::X86_64, files) else { return };
        let error = taken_out(&dir, &image).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ImageWithoutKernel, "{error}");
        assert!(error.message().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn other_file_systems_are_named() {
    let dir = tempfile::tempdir().unwrap();
    for (magic, offset, name) in [(&b"XFSB"[..], 0, "xfs"), (b"_BHRfS_M", 0x1_0040, "btrfs")] {
        let path = dir.path().join(name);
        let file = File::create(&path).unwrap();
        file.set_len(1 << 20).unwrap();
        file.write_all_at(magic, offset).unwrap();
        let error = taken_out(dir.path(), &cached_image(path, Arch::X86_64)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ImageWithoutKernel);
        assert!(error.message().contains(name), "{error}");
    }
}

/// With an EFI system partition the image is left to its own boot loader, and this result is cached.
#[tokio::test]
async fn what_cannot_be_read_but_has_a_loader_is_left_to_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.raw");
    let disk = File::create(&path).unwrap();
    disk.set_len(1 << 20).unwrap();
    for (entry, kind, first_sector) in [(0_u64, 0xef_u8, 64_u8), (1, 0x83, 128)] {
        let at = 446 + entry * 16;
        disk.write_all_at(&[kind], at + 4).unwrap();
        disk.write_all_at(&[first_sector, 0, 0, 0, 64], at + 8).unwrap();
    }
    disk.write_all_at(&[0x55, 0xaa], 510).unwrap();
    disk.write_all_at(b"XFSB", 128 * 512).unwrap();
    let image = cached_image(path, Arch::X86_64);
    let found = source(dir.path(), &image).await.unwrap();
    assert!(matches!(&found, BootSource::Loader { why } if why.contains("xfs")), "{found:?}");
    std::fs::remove_file(&image.path).unwrap();
    assert_eq!(source(dir.path(), &image).await.unwrap(), found, "from the cache");
}

#[tokio::test]
async fn flipped_bits_in_a_file_system_never_panic() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    let files: &[(&str, &[u8])] = &[("boot/vmlinuz-1", &kernel), ("boot/initrd.img-1", b"one")];
    let Some(image) = image(dir.path(), Arch::X86_64, files) else { return };
    let whole = std::fs::read(&image.path).unwrap();
    let mut state = 0x5eed_u64;
    for round in 0..60u64 {
        let mut bytes = whole.clone();
        for _ in 0..8 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let at = (state >> 33) as usize % (256 << 10).min(bytes.len());
            bytes[at] ^= 1 << (state >> 60 & 7);
        }
        std::fs::write(&image.path, bytes).unwrap();
        let image = CachedImage { digest: format!("{round:064}"), ..image.clone() };
        // The kernel may be found or not. A panic would come back as an internal error.
        if let Err(error) = source(dir.path(), &image).await {
            assert_ne!(error.kind(), ErrorKind::Internal, "round {round}: {error}");
        }
    }
}

/// Unpacks an image of `testdata`.
fn hostile_image(dir: &Path, name: &str, packed: &[u8]) -> CachedImage {
    let mut bytes = Vec::new();
    std::io::copy(&mut flate2::bufread::GzDecoder::new(packed), &mut bytes).unwrap();
    let path = dir.join(name);
    std::fs::write(&path, bytes).unwrap();
    CachedImage {
        digest: crate::base::text::hex(name.as_bytes()),
        ..cached_image(path, Arch::X86_64)
    }
}

/// One image claims 2^32 groups of blocks; in the other a symbolic link of 3 GiB stands for the kernel.
#[tokio::test]
#[ignore = "it needs the bound on memory that the next test gives it"]
async fn hostile_images_are_read_within_a_bound() {
    let dir = tempfile::tempdir().unwrap();
    for (name, packed, words) in [
        ("groups", &include_bytes!("testdata/ext4-group-count.raw.gz")[..], "more blocks"),
        ("symlink", include_bytes!("testdata/ext4-huge-symlink.raw.gz"), "maximum path length"),
    ] {
        let error = source(dir.path(), &hostile_image(dir.path(), name, packed)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ImageUnreadable, "{}", error.report());
        assert!(error.report().contains(words), "{}", error.report());
    }
}

/// An allocation that fails ends the whole process, and with it all tests of a caller.
#[test]
fn an_image_of_a_mebibyte_takes_little_memory() {
    let said = Command::new("sh")
        .args(["-c", "ulimit -v 524288 && exec \"$0\" \"$@\""])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "--ignored", "--test-threads=1"])
        .arg("disk::kernel::tests::hostile_images_are_read_within_a_bound")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&said.stdout);
    assert!(said.status.success() && text.contains("1 passed"), "{said:?}");
}

#[tokio::test]
async fn arguments_that_no_kernel_takes_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    let grub = format!("menuentry 'x' {{\n linux /vmlinuz-1 {}\n}}\n", "a=b ".repeat(1000));
    let files: &[(&str, &[u8])] =
        &[("boot/vmlinuz-1", &kernel), ("boot/grub/grub.cfg", grub.as_bytes())];
    let Some(image) = image(dir.path(), Arch::X86_64, files) else { return };
    let error = taken_out(dir.path(), &image).await.unwrap_err();
    assert!(error.message().contains("arguments"), "{error}");
}

#[tokio::test]
async fn a_large_initrd_is_copied_and_one_that_is_too_large_refused() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    for (mib, is_taken) in [(initrd::BYTES_MAX as u64 >> 20, true), (INITRD_BYTES_MAX >> 20, false)]
    {
        let dir = dir.path().join(mib.to_string());
        std::fs::create_dir_all(dir.join("root/boot")).unwrap();
        // The file is a hole, except for its end.
        let large = File::create(dir.join("root/boot/initrd.img-1")).unwrap();
        large.write_all_at(b"end", mib << 20).unwrap();
        let Some(image) = image(&dir, Arch::X86_64, &[("boot/vmlinuz-1", &kernel)]) else { return };
        match taken_out(&dir, &image).await {
            Ok(found) => {
                assert!(is_taken);
                let initrd = File::open(found.initrd.unwrap()).unwrap();
                let mut end = [0; 3];
                initrd.read_exact_at(&mut end, mib << 20).unwrap();
                assert_eq!(&end, b"end");
            }
            Err(error) => {
                assert!(!is_taken && error.report().contains("the maximum is"), "{error:?}");
            }
        }
    }
}

/// Puts files into a copy of the image, and makes an overlay of the differences. `None` if a tool is missing.
fn changed_overlay(image: &Path, overlay: &Path, files: &[(&str, &[u8])]) -> Option<()> {
    let changed = overlay.with_extension("raw");
    let source = overlay.with_extension("file");
    std::fs::copy(image, &changed).unwrap();
    let debugfs = ["/usr/sbin/debugfs", "/sbin/debugfs"].iter().find(|p| Path::new(p).exists())?;
    for (path, content) in files {
        std::fs::write(&source, content).unwrap();
        for request in [format!("rm {path}"), format!("write {} {path}", source.display())] {
            Command::new(debugfs).args(["-w", "-R", &request]).arg(&changed).output().unwrap();
        }
    }
    let convert = ["convert", "-f", "raw", "-O", "qcow2", "-F", "raw", "-B"];
    let made =
        Command::new("qemu-img").args(convert).args([image, &changed, overlay]).status().ok()?;
    assert!(made.success());
    Some(())
}

#[tokio::test]
async fn a_machine_boots_what_its_own_disk_asks_for() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    let menu = |kernel: u8, argument: &str| {
        let entry = |kernel| {
            format!("menuentry '{kernel}' {{\n linux /boot/vmlinuz-{kernel} {argument}\n}}\n")
        };
        format!("set default={kernel}\n{}{}", entry(0), entry(1)).into_bytes()
    };
    let files: &[(&str, &[u8])] =
        &[("boot/vmlinuz-0", &kernel), ("boot/grub/grub.cfg", &menu(0, "mark=old"))];
    let Some(image) = image(dir.path(), Arch::X86_64, files) else { return };
    let taken = taken_out(dir.path(), &image).await.unwrap();
    let member = dir.path().join("vm");
    std::fs::create_dir(&member).unwrap();
    let disk = member.join("disk.qcow2");
    let plan = BootPlan {
        boot: Boot::Kernel {
            cmdline: command_line(&taken.cmdline, "", Backend::Qemu, Arch::X86_64, Accel::Tcg),
            kernel: taken.kernel.clone(),
            initrd: None,
        },
        disk: disk.clone(),
        image: image.path.clone(),
        state_dir: dir.path().to_owned(),
        ..BootPlan::sample(Backend::Qemu, Accel::Tcg)
    };
    crate::engine::prepare::disk::create_overlay(&disk, &image.path, 8 << 20).unwrap();
    assert_eq!(for_vm(&plan).unwrap(), None, "nothing has changed");

    // Only the arguments change.
    if changed_overlay(&image.path, &disk, &[("/boot/grub/grub.cfg", &menu(0, "mark=new"))])
        .is_none()
    {
        return crate::base::skip::missing("debugfs or qemu-img");
    }
    let Some(Boot::Kernel { kernel: same, cmdline, .. }) = for_vm(&plan).unwrap() else {
        panic!("the new arguments are not seen");
    };
    assert!(cmdline.contains(" mark=new ") && cmdline.contains(" ds=nocloud "), "{cmdline}");
    assert_eq!(same, taken.kernel, "the kernel was copied once more");

    let mut second = kernel.clone();
    second.push(7);
    let upgrade: [(&str, &[u8]); 2] =
        [("/boot/vmlinuz-1", &second), ("/boot/grub/grub.cfg", &menu(1, "mark=newer"))];
    changed_overlay(&image.path, &disk, &upgrade).unwrap();
    let boot = for_vm(&plan).unwrap().expect("another kernel");
    let Boot::Kernel { kernel: own, cmdline, .. } = &boot else { panic!("{boot:?}") };
    assert!(cmdline.contains(" mark=newer "), "{cmdline}");
    assert!(std::fs::read(own).unwrap() == second && own.starts_with(&member));
    let made = own.metadata().unwrap().modified().unwrap();
    assert_eq!(for_vm(&BootPlan { boot: boot.clone(), ..plan.clone() }).unwrap(), None);
    assert_eq!(for_vm(&plan).unwrap(), Some(boot.clone()), "as after a stop");
    assert_eq!(own.metadata().unwrap().modified().unwrap(), made, "it was taken out twice");
}

#[tokio::test]
async fn an_image_that_nobody_could_log_in_to_is_refused_before_it_boots() {
    let dir = tempfile::tempdir().unwrap();
    let kernel = kernel(Arch::X86_64);
    let programs =
        ["usr/bin/ls", "usr/bin/env", "usr/bin/cloud-init", "usr/bin/python3", "bin/bash"];
    let disabled: [(&str, &[u8]); 2] = [
        ("etc/cloud/cloud-init.disabled", b""),
        (
            "usr/lib/systemd/system/cloud-init-local.service",
            b"ConditionPathExists=!/etc/cloud/cloud-init.disabled\n",
        ),
    ];
    for (missing, name) in [
        (2, "has no cloud-init,"),
        (3, "has no Python 3,"),
        (4, "has no bash,"),
        (8, "disables cloud-init"),
        (9, ""),
    ] {
        let dir = dir.path().join(missing.to_string());
        std::fs::create_dir(&dir).unwrap();
        let mut files: Vec<(&str, &[u8])> = vec![("boot/vmlinuz-1", &kernel)];
        files.extend(programs.iter().map(|path| (*path, &b"x"[..])));
        files.retain(|(path, _)| Some(path) != programs.get(missing));
        // The file alone does not matter to older versions.
        files.extend(if missing == 8 { &disabled[..] } else { &disabled[..1] });
        let Some(image) = image(&dir, Arch::X86_64, &files) else { return };
        match taken_out(&dir, &image).await {
            Ok(_) => assert_eq!(name, ""),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::BootFailed);
                assert!(error.message().contains(name), "{error}");
            }
        }
    }
}
