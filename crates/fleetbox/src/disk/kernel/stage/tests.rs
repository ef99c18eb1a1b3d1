//! Tests staging with minimal fake packages, build trees and modules.

use std::fs;

use super::*;
use crate::api::vm::builder::VmBuilder;

const RELEASE: &str = "7.3.8-cloud";
const KERNEL: &[u8] = b"Linux version 7.3.8-cloud ";
const CONFIG: &str =
    "CONFIG_VIRTIO_PCI=y\nCONFIG_VIRTIO_BLK=y\nCONFIG_VIRTIO_NET=y\nCONFIG_EXT4_FS=y\n";
const BUILT_IN_LIST: &[u8] = b"kernel/ext4.ko\nkernel/virtio_pci.ko\nkernel/virtio_net.ko\n";

/// An ELF file whose only section is both its table of names and its `.modinfo`.
fn module(pairs: &str) -> Vec<u8> {
    let section = format!(".modinfo {pairs} vermagic={RELEASE} ").replace(' ', "\0");
    let mut file = vec![0; 128];
    file[40] = 64; // e_shoff
    file[60] = 1; // e_shnum
    file[64 + 24] = 128; // sh_offset
    file[64 + 32] = section.len().try_into().unwrap(); // sh_size
    [file, section.into_bytes()].concat()
}

/// A member of a package: a tar archive after a header of ar.
fn member(name: &str, files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, path, *content).unwrap();
    }
    let archive = archive.into_inner().unwrap();
    [format!("{name:48}{:<10}`\n", archive.len()).into_bytes(), archive].concat()
}

struct Lab(tempfile::TempDir);

impl Lab {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.at(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        path
    }

    fn package(&self, part: &str, version: u8, needs: &[&str], files: &[(&str, &[u8])]) -> PathBuf {
        let name = format!("linux-{part}-{RELEASE}");
        let needs: Vec<_> =
            needs.iter().map(|part| format!(",\n linux-{part}-{RELEASE} (= {version})")).collect();
        let control =
            format!("Package: {name}\nVersion: {version}\nDepends: a | b{}\n", needs.concat());
        let control = member("control.tar", &[("control", control.as_bytes())]);
        let content = [b"!<arch>\n".to_vec(), control, member("data.tar", files)];
        self.write(&format!("{name}_{version}_amd64.deb"), content.concat())
    }

    fn whole_package(&self) -> PathBuf {
        let files = [
            ("boot/vmlinuz-r", KERNEL),
            ("boot/config-r", CONFIG.as_bytes()),
            ("lib/modules/r/modules.builtin", BUILT_IN_LIST),
            ("lib/modules/r/virtio_blk.ko", &module("")),
            ("lib/modules/r/tun.ko", &module("alias=devname:net/tun alias=char-major-10-200")),
        ];
        self.package("image", 1, &[], &files)
    }

    fn binary_package(&self) -> PathBuf {
        self.package("binary", 1, &["base"], &[("usr/lib/modules/r/vmlinuz", KERNEL)])
    }

    fn modules_package(&self, version: u8) -> PathBuf {
        let files = [("usr/lib/modules/r/virtio_blk.ko", &module("")[..])];
        self.package("modules", version, &["base"], &files)
    }

    fn tree(&self) -> PathBuf {
        self.write("tree/arch/x86/boot/bzImage", KERNEL);
        self.write("tree/.config", CONFIG);
        self.at("tree")
    }

    fn stage(&self, kernel: &Path, modules: Option<&str>) -> Result<StagedKernel> {
        let mut vm = VmBuilder::new("web".into()).arch(Arch::X86_64).lean(true).kernel(kernel);
        if let Some(modules) = modules {
            vm = vm.modules(self.at(modules));
        }
        StagedKernel::of(&Paths::at(&self.at("state"))?, &vm.request()?.spec, &Cancel::default())
    }

    #[track_caller]
    fn assert_refused(&self, kernel: &Path, modules: Option<&str>, text: &str) {
        let report = self.stage(kernel, modules).err().expect("it was accepted").report();
        assert!(report.contains(text), "{report}");
    }
}

#[track_caller]
fn read(staged: &StagedKernel, file: &str) -> String {
    fs::read_to_string(staged.modules.as_ref().unwrap().join(file)).unwrap()
}

#[test]
fn a_package_brings_its_config_and_device_nodes() {
    let lab = Lab::new();
    let staged = lab.stage(&lab.whole_package(), None).unwrap();
    assert_eq!(read(&staged, "config"), CONFIG);
    assert_eq!(read(&staged, "modules.devname"), "tun net/tun c10:200\n");
}

#[test]
fn a_tree_brings_its_current_config_with_or_without_modules() {
    let lab = Lab::new();
    let tree = lab.tree();
    assert_eq!(read(&lab.stage(&tree, None).unwrap(), "config"), CONFIG);
    lab.write("tree/modules.order", "a.o\n");
    lab.write("tree/a.ko", module(""));
    for config in ["CONFIG_A=m\n", "CONFIG_B=m\n"] {
        lab.write("tree/.config", config);
        assert_eq!(read(&lab.stage(&tree, None).unwrap(), "config"), config);
    }
    lab.write("tree/.config", "a secret");
    assert!(!lab.stage(&tree, None).unwrap().modules.unwrap().join("config").exists());
}

#[test]
fn installed_modules_replace_those_of_the_tree_and_keep_their_indexes() {
    let lab = Lab::new();
    lab.write("tree/modules.order", "unstripped.o\n");
    lab.write("tree/unstripped.ko", module(""));
    lab.write("installed/virtio_blk.ko", module(""));
    lab.write("installed/modules.builtin", BUILT_IN_LIST);
    lab.write("installed/modules.dep", "# of depmod\nvirtio_blk.ko:\n");
    std::os::unix::fs::symlink("/absent", lab.at("installed/build")).unwrap();
    let staged = lab.stage(&lab.tree(), Some("installed")).unwrap();
    assert_eq!(read(&staged, "modules.dep"), "# of depmod\nvirtio_blk.ko:\n");
    assert_eq!(read(&staged, "config"), CONFIG);
    assert!(staged.modules.unwrap().join("build").is_symlink());
    assert!(!lab.at("installed/config").exists());
}

#[test]
fn split_packages_are_taken_together() {
    let lab = Lab::new();
    let base = [
        ("usr/lib/modules/r/config", CONFIG.as_bytes()),
        ("usr/lib/modules/r/modules.builtin", BUILT_IN_LIST),
    ];
    lab.package("base", 1, &[], &base);
    lab.modules_package(1);
    let image = lab.package("image", 1, &["base", "binary", "modules"], &[]);
    for named in [image, lab.binary_package()] {
        let staged = lab.stage(&named, None).unwrap();
        assert_eq!(read(&staged, "config"), CONFIG);
        assert!(read(&staged, "modules.builtin").contains("ext4"));
        assert_eq!(staged.early.unwrap()[0].name, "virtio_blk");
        assert_eq!(staged.warning, None);
    }
}

#[test]
fn missing_parts_of_a_split_kernel_are_named() {
    let lab = Lab::new();
    let image = lab.package("image", 1, &["base", "binary", "modules"], &[]);
    lab.assert_refused(&image, None, "linux-binary-7.3.8-cloud=1");
    let binary = lab.binary_package();
    // The modules of another build must not stand in.
    lab.modules_package(2);
    lab.assert_refused(&binary, None, "linux-modules-7.3.8-cloud=1");
    fs::rename(lab.modules_package(1), lab.at("renamed.deb")).unwrap();
    let warning = lab.stage(&binary, Some("renamed.deb")).unwrap().warning.unwrap();
    assert!(warning.ends_with("download linux-base-7.3.8-cloud=1`"), "{warning}");
}

#[test]
fn own_modules_join_those_of_a_package() {
    let lab = Lab::new();
    let package = lab.whole_package();
    let dependencies = |modules| read(&lab.stage(&package, modules).unwrap(), "modules.dep");
    lab.write("own/mine.ko", module("depends=tun"));
    assert_eq!(dependencies(Some("own")), "updates/mine.ko: tun.ko\ntun.ko:\nvirtio_blk.ko:\n");
    lab.write("own/tun.ko", module(""));
    assert_eq!(
        dependencies(Some("own")),
        "updates/mine.ko: updates/tun.ko\nupdates/tun.ko:\nvirtio_blk.ko:\n"
    );
    assert_eq!(dependencies(None), "tun.ko:\nvirtio_blk.ko:\n");
}

#[test]
fn an_own_module_that_could_never_load_is_refused() {
    let lab = Lab::new();
    let package = lab.whole_package();
    lab.write("built-in/ext4.ko", module(""));
    lab.assert_refused(&package, Some("built-in"), "is built into the kernel");
    lab.write("stale/zz.ko", module("vermagic=6.1.0"));
    lab.assert_refused(&package, Some("stale"), "are for 6.1.0");
}

#[test]
fn a_golden_snapshot_gets_configfs_from_its_initramfs() {
    let lab = Lab::new();
    lab.write("own/configfs.ko", module(""));
    let early = lab.stage(&lab.whole_package(), Some("own")).unwrap().early.unwrap();
    assert!(early.iter().any(|module| module.name == "configfs"));
}

#[test]
fn two_builds_of_one_module_are_refused() {
    let lab = Lab::new();
    let package = lab.whole_package();
    lab.write("own/my-driver.ko", module("version=2"));
    lab.write("own/old/my_driver.ko", module("version=2"));
    lab.stage(&package, Some("own")).unwrap();
    lab.write("own/old/my_driver.ko", module("version=1.0"));
    lab.assert_refused(&package, Some("own"), "old/my_driver.ko are different builds");
    lab.stage(&package, Some("own/my-driver.ko")).unwrap();

    lab.write("built/mine.ko", module("version=2"));
    lab.write(&format!("built/lib/modules/{RELEASE}/extra/mine.ko"), module("version=1"));
    lab.assert_refused(&package, Some("built"), "extra/mine.ko are different builds");
}

#[test]
fn an_update_that_depmod_has_not_seen_is_refused() {
    let lab = Lab::new();
    lab.write("all/modules.builtin", BUILT_IN_LIST);
    lab.write("all/kernel/virtio_blk.ko", module(""));
    lab.write("all/updates/virtio_blk.ko", module("version=2"));
    lab.write("all/modules.dep", "kernel/virtio_blk.ko:\n");
    lab.assert_refused(&lab.tree(), Some("all"), "are different builds");
    lab.write("all/modules.dep", "updates/virtio_blk.ko:\n");
    let code = lab.stage(&lab.tree(), Some("all")).unwrap().code.unwrap();
    assert_eq!(code.modules[0].path, lab.at("all/updates/virtio_blk.ko"));
}
