//! Owns which files belong to a program that is not installed below `/usr`. It must not show them to anybody.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The directories in which Nix and Guix keep all programs and libraries.
const STORES: [&str; 2] = ["/nix/store", "/gnu/store"];
/// The directories of a prefix beside its `bin`.
const PREFIX_DIRS: [&str; 4] = ["lib", "lib64", "share", "libexec"];
/// The directories of Homebrew's prefix. Each package is in `Cellar`; programs find their libraries and their loader by
/// links in the others.
const HOMEBREW_DIRS: [&str; 3] = ["Cellar", "opt", "lib"];

/// The program's file `real`, and what was installed with it. `found` is a path that may lead there by links.
pub(super) fn files(real: &Path, found: &Path) -> Vec<PathBuf> {
    let mut files = vec![real.to_owned()];
    files.extend(STORES.iter().map(PathBuf::from).filter(|store| real.starts_with(store)));
    if let Some(prefix) = qemu_prefix(real) {
        files.extend(PREFIX_DIRS.map(|part| prefix.join(part)));
    }
    // Programs name the prefix as it was spelled at their installation, which may be by a link, such as `/home`.
    let kegs = real.ancestors().find(|dir| dir.ends_with("Cellar")).and_then(Path::parent);
    let is_same = |dir: &&Path| dir.canonicalize().ok().as_deref() == kegs;
    let spelled = found.ancestors().filter(|dir| dir.is_absolute()).find(is_same);
    for prefix in kegs.into_iter().chain(kegs.and(spelled)) {
        files.extend(HOMEBREW_DIRS.map(|part| prefix.join(part)));
    }
    files
}

/// Whether the program is a binary in a prefix of its own, which may name its libraries by `$ORIGIN`. A script is not: it
/// runs another program.
pub(super) fn is_relocatable(real: &Path) -> bool {
    let mut magic = [0; 4];
    let read = |magic: &mut [u8]| File::open(real).and_then(|mut file| file.read_exact(magic));
    qemu_prefix(real).is_some() && read(&mut magic).is_ok() && magic == *b"\x7fELF"
}

/// The prefix of a program that was installed together with QEMU's data.
fn qemu_prefix(real: &Path) -> Option<&Path> {
    let bin = real.parent().filter(|dir| dir.ends_with("bin") || dir.ends_with("libexec"))?;
    let has_qemu = |prefix: &&Path| {
        ["share/qemu", "share/qemu-kvm"].iter().any(|dir| prefix.join(dir).is_dir())
    };
    bin.parent().filter(|prefix| !prefix.starts_with("/usr")).filter(has_qemu)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_its_store_or_its_prefix_and_nothing_else() {
        let nix = Path::new("/nix/store/abc-qemu/bin/qemu-system-x86_64");
        assert_eq!(
            files(nix, Path::new("/run/current-system/sw/bin/q")),
            [nix, Path::new("/nix/store")]
        );
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let program = dir.join("libexec/qemu-kvm");
        assert_eq!(files(&program, &program), std::slice::from_ref(&program));
        std::fs::create_dir_all(dir.join("share/qemu-kvm")).unwrap();
        let shown = files(&program, &program);
        assert!(shown.contains(&dir.join("lib64")) && !shown.contains(&dir), "{shown:?}");
    }
}
