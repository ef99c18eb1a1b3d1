//! Finds the libraries and data files of a program that is installed outside `/usr`, such as a QEMU from Nix, Homebrew
//! or a custom prefix.
//!
//! The sandbox always exposes the system's directories, but such a program also needs its own. This module only lists
//! them; its parent adds them to the sandbox.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The directories in which Nix and Guix keep all programs and libraries.
const STORES: [&str; 2] = ["/nix/store", "/gnu/store"];
/// The directories next to `bin` in an installation prefix.
const PREFIX_DIRS: [&str; 4] = ["lib", "lib64", "share", "libexec"];
/// The directories in Homebrew's prefix. The packages are in `Cellar`, but programs find their libraries and their
/// loader through symlinks in the other two.
const HOMEBREW_DIRS: [&str; 3] = ["Cellar", "opt", "lib"];
/// A prefix that contains one of these is a QEMU installation.
const QEMU_DATA_DIRS: [&str; 2] = ["share/qemu", "share/qemu-kvm"];
const ELF_MAGIC: [u8; 4] = *b"\x7fELF";

/// Lists the program and the directories that were installed with it. Some of them may not exist.
///
/// `program` is the canonical path. `found_at` is the path under which the program was found, which may contain
/// symlinks.
pub(super) fn files(program: &Path, found_at: &Path) -> Vec<PathBuf> {
    let mut files = vec![program.to_owned()];
    // In a store, each dependency has its own directory next to the program's, so the whole store is needed.
    for store in STORES {
        if program.starts_with(store) {
            files.push(PathBuf::from(store));
        }
    }
    if let Some(prefix) = qemu_prefix(program) {
        files.extend(PREFIX_DIRS.map(|dir| prefix.join(dir)));
    }

    let cellar = program.ancestors().find(|dir| dir.ends_with("Cellar"));
    if let Some(homebrew) = cellar.and_then(Path::parent) {
        files.extend(HOMEBREW_DIRS.map(|dir| homebrew.join(dir)));

        // Homebrew's programs refer to the prefix as it was spelled at installation, which may go through a symlink
        // such as `/home`. That spelling must work in the sandbox too.
        let leads_to_homebrew = |dir: &&Path| {
            dir.is_absolute() && dir.canonicalize().is_ok_and(|real| real == homebrew)
        };
        if let Some(alias) = found_at.ancestors().find(leads_to_homebrew) {
            files.extend(HOMEBREW_DIRS.map(|dir| alias.join(dir)));
        }
    }
    files
}

/// Whether the program is an ELF binary that may locate its libraries through `$ORIGIN`: one in its own prefix, or
/// under one of the paths that the user has `listed` for the sandbox. A wrapper script does not count, because it runs
/// another program.
pub(super) fn is_relocatable(program: &Path, listed: &[PathBuf]) -> bool {
    let is_listed = listed.iter().any(|path| program.starts_with(path));
    if !is_listed && qemu_prefix(program).is_none() {
        return false;
    }
    let Ok(mut file) = File::open(program) else { return false };
    let mut magic = [0; 4];
    file.read_exact(&mut magic).is_ok() && magic == ELF_MAGIC
}

/// The program's installation prefix, if that is outside `/usr` and contains QEMU's data files. Without that check, a
/// program in `~/bin` would expose unrelated directories such as `~/lib`.
fn qemu_prefix(program: &Path) -> Option<&Path> {
    let bin = program.parent()?;
    if !bin.ends_with("bin") && !bin.ends_with("libexec") {
        return None;
    }
    let prefix = bin.parent()?;
    if prefix.starts_with("/usr") {
        return None;
    }
    let contains_qemu = QEMU_DATA_DIRS.iter().any(|dir| prefix.join(dir).is_dir());
    contains_qemu.then_some(prefix)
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

    #[test]
    fn a_binary_in_a_listed_directory_is_relocatable() {
        let dir = tempfile::tempdir().unwrap();
        let listed = [dir.path().to_owned()];
        let program = dir.path().join("qemu-system-x86_64");
        std::fs::write(&program, ELF_MAGIC).unwrap();
        assert!(is_relocatable(&program, &listed));
        assert!(!is_relocatable(&program, &[]));
        std::fs::write(&program, "#!/bin/sh\n").unwrap();
        assert!(!is_relocatable(&program, &listed));
    }
}
