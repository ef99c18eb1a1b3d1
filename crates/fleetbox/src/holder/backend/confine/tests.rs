//! Tests which files root hands over to a VMM's user. Most need files of two users, so they only run as root.

use std::os::unix::fs::{chown, symlink};

use super::*;

const USER: u32 = 54_321;

/// A state directory of a user with the directory of a VM in it, and a directory of root beside it.
struct Lab {
    base: tempfile::TempDir,
}

/// The owner, the group and the permissions of a file.
type Rights = (u32, u32, u32);

impl Lab {
    fn new() -> Option<Self> {
        if !user::is_privileged() {
            crate::base::skip::skipped("only root can make files of other users");
            return None;
        }
        let lab = Self { base: tempfile::tempdir().unwrap() };
        for (dir, owner) in [("root", USER), ("root/vm", USER), ("outside", 0)] {
            std::fs::create_dir(lab.at(dir)).unwrap();
            chown(lab.at(dir), Some(owner), Some(owner)).unwrap();
            std::fs::set_permissions(lab.at(dir), Permissions::from_mode(0o700)).unwrap();
        }
        lab.file("outside/file");
        Some(lab)
    }

    fn at(&self, path: &str) -> PathBuf {
        self.base.path().join(path)
    }

    /// Makes a file that only root can read.
    fn file(&self, path: &str) {
        std::fs::write(self.at(path), "of root").unwrap();
        std::fs::set_permissions(self.at(path), Permissions::from_mode(0o600)).unwrap();
    }

    fn rights(&self, path: &str) -> Rights {
        let metadata = self.at(path).symlink_metadata().unwrap();
        (metadata.uid(), metadata.gid(), metadata.mode() & 0o777)
    }

    fn open(&self, path: &str, used: PathUse) -> io::Result<File> {
        let user = ChildUser { uid: USER, gid: USER, groups: Vec::new() };
        open_vm_file(&self.at("root"), &self.at(path), used, Some(&user))
    }
}

#[test]
fn a_vmm_gets_its_own_files() {
    let Some(lab) = Lab::new() else { return };
    lab.file("root/vm/disk");
    lab.file("root/vm/seed");
    std::fs::create_dir(lab.at("root/vm/scratch")).unwrap();
    lab.open("root/vm/disk", PathUse::Write).unwrap();
    lab.open("root/vm/scratch", PathUse::Write).unwrap();
    lab.open("root/vm/seed", PathUse::Read).unwrap();
    assert_eq!(lab.rights("root/vm/disk"), (USER, USER, 0o600));
    assert_eq!(lab.rights("root/vm/scratch").0, USER);
    assert_eq!(lab.rights("root/vm/seed"), (0, USER, 0o640));
    assert_eq!(
        lab.open("root/vm/none", PathUse::Read).unwrap_err().kind(),
        io::ErrorKind::NotFound
    );
}

#[test]
fn what_is_not_a_machines_own_file_is_neither_given_away_nor_shown() {
    let Some(lab) = Lab::new() else { return };
    symlink(lab.at("outside"), lab.at("root/vm/linked-directory")).unwrap();
    symlink(lab.at("outside/file"), lab.at("root/vm/linked-file")).unwrap();
    std::fs::hard_link(lab.at("outside/file"), lab.at("root/vm/second-name")).unwrap();
    let before = ["outside", "outside/file"].map(|path| lab.rights(path));
    for path in [
        "root/vm/linked-directory",
        "root/vm/linked-directory/file",
        "root/vm/linked-file",
        "root/vm/second-name",
        "root/../outside/file",
        "outside/file",
    ] {
        for used in [PathUse::Read, PathUse::Share, PathUse::Write] {
            assert!(lab.open(path, used).is_err(), "{path} {used:?}");
            assert_eq!(["outside", "outside/file"].map(|path| lab.rights(path)), before, "{path}");
        }
    }
    // An image elsewhere can be used if everybody can read it.
    std::fs::set_permissions(lab.at("outside/file"), Permissions::from_mode(0o644)).unwrap();
    lab.open("outside/file", PathUse::Read).unwrap();
    assert_eq!(lab.rights("outside/file"), (0, 0, 0o644));
}

/// Each VM that needs a layer has a name of its own for the layer's file.
#[test]
fn a_layer_with_several_names_is_shared_in_roots_own_tree() {
    let Some(lab) = Lab::new() else { return };
    chown(lab.at("root/vm"), Some(0), Some(0)).unwrap();
    lab.file("root/vm/layer");
    std::fs::hard_link(lab.at("root/vm/layer"), lab.at("outside/layer")).unwrap();
    lab.open("root/vm/layer", PathUse::Read).unwrap();
    assert_eq!(lab.rights("root/vm/layer"), (0, USER, 0o640));
}

#[test]
fn a_link_that_a_vmm_left_in_its_directory_is_not_shown_to_the_next() {
    let scratch = tempfile::tempdir().unwrap();
    symlink("/home", scratch.path().join("left")).unwrap();
    let sample = BootPlan::sample(Backend::CloudHypervisor, Accel::Kvm);
    let files = vm_files(&BootPlan { scratch: scratch.path().to_owned(), ..sample }, None);
    assert!(files.iter().any(|(path, _)| path.ends_with("state.json")), "{files:?}");
    assert!(!files.iter().any(|(path, _)| path.ends_with("left")), "{files:?}");
}
