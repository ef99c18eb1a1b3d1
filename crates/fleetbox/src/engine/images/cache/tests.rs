//! Tests when a disk counts as cached, which version of an image is found, and who uses a disk.

use std::io::Write;

use super::*;
use crate::model::machine::Backend;
use crate::model::record::VmRecord;
use crate::model::spec::{Name, VmSpec};
use crate::store::paths::MemberPaths;

fn committed(paths: &Paths, name: &str, snapshot: &str, origin: DiskOrigin) -> CacheSlot {
    let slot = CacheSlot::new(paths, name, snapshot, Arch::X86_64);
    std::fs::create_dir_all(paths.images()).unwrap();
    let mut disk = slot.temporary_file().unwrap();
    disk.write_all(&[7; 4096]).unwrap();
    let record = ImageRecord {
        digest: hex(&Sha256::digest(snapshot)),
        ..ImageRecord::new(origin, name, snapshot, Arch::X86_64)
    };
    slot.commit(disk.as_file(), disk.path(), record).unwrap();
    slot
}

#[test]
fn only_a_whole_record_with_its_disk_is_cached() {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(dir.path()).unwrap();
    let slot = committed(&paths, "debian-12", "1", DiskOrigin::Fetched);
    assert!(slot.cached(Arch::X86_64).is_some());
    assert!(slot.cached(Arch::Aarch64).is_none());
    let json = std::fs::read(slot.record_path()).unwrap();
    for length in 0..json.len() {
        std::fs::write(slot.record_path(), &json[..length]).unwrap();
        assert!(slot.load().is_none(), "cut at {length}");
    }
    std::fs::write(slot.record_path(), &json).unwrap();
    std::fs::OpenOptions::new().write(true).open(slot.raw_path()).unwrap().set_len(10).unwrap();
    assert!(slot.load().is_none());
    assert!(all(&paths).is_empty());
}

#[test]
fn the_newest_local_image_is_found_and_published_ones_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(dir.path()).unwrap();
    committed(&paths, "debian-12", "20991231", DiskOrigin::Fetched);
    committed(&paths, "debian-12", "20260102", DiskOrigin::Built);
    committed(&paths, "debian-12", "20260103", DiskOrigin::Built);
    committed(&paths, "debian-12-mine", "20990101", DiskOrigin::Imported);
    let (_, record) = newest_local(&paths, "debian-12", Arch::X86_64).unwrap();
    assert_eq!(record.snapshot, "20260103");
    assert!(newest_local(&paths, "debian-12", Arch::Aarch64).is_none());
    assert_eq!(all(&paths).len(), 4);
}

#[test]
fn users_are_the_vms_that_name_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let paths = Paths::at(dir.path()).unwrap();
    let slot = committed(&paths, "debian-12", "1", DiskOrigin::Fetched);
    for (vm, path) in [("web-1", slot.raw_path()), ("web-2", "/elsewhere".into())] {
        let member = paths.clusters().join("web").join(vm);
        std::fs::create_dir_all(&member).unwrap();
        let described = VmRecord::described(&VmSpec::default(), Backend::Qemu).unwrap();
        let vm = VmRecord { name: Name::new(vm).unwrap(), image_path: path, ..described };
        vm.write(&MemberPaths::at(member)).unwrap();
    }
    assert_eq!(slot.users(&paths).unwrap(), ["the disk of web-1"]);
    slot.remove(&paths).unwrap();
    assert!(!slot.raw_path().exists());
}
