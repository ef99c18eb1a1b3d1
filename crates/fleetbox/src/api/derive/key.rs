//! Computes the cache key of each step of a derived image. The disk after a step, its *layer*, is stored under that
//! key.
//!
//! A key is a hash of the step, of the files that it copies, and of the previous step's key. A change to one step
//! therefore also invalidates all later ones, and all keys are known before anything is built. Users' stored layers
//! depend on the exact bytes that are hashed here.

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::DeriveStep;
use crate::base::digest::Sha256;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::hex;
use crate::model::spec::Arch;

/// Part of every key. Change it when layers are built in a different way, to invalidate all existing ones.
const GENERATION: &[u8] = b"1";
const BLOCK_BYTES: usize = 1 << 20;
/// A file's mode without its type.
const PERMISSION_BITS: u32 = 0o7777;

/// The parent key of the first step. It covers the base image's content, the architecture and the disk size.
pub(super) fn root_key(image_digest: &str, arch: Arch, disk_gib: u32) -> String {
    let mut hash = Sha256::new();
    for part in [GENERATION, image_digest.as_bytes(), arch.as_str().as_bytes()] {
        add(&mut hash, part);
    }
    add(&mut hash, &disk_gib.to_le_bytes());
    hex(&hash.finalize())
}

/// The key of a step whose predecessor has the key `parent`. This reads the files that the step copies.
pub(super) fn step_key(parent: &str, step: &DeriveStep) -> Result<String> {
    let mut hash = Sha256::new();
    add(&mut hash, parent.as_bytes());
    match step {
        DeriveStep::Run { line, env, exports } => {
            add(&mut hash, b"run");
            add(&mut hash, format!("{exports}{line}").as_bytes());
            for (name, value) in env {
                add(&mut hash, name.as_bytes());
                add(&mut hash, value.as_bytes());
            }
        }
        DeriveStep::Copy { host, guest } => {
            add(&mut hash, b"copy");
            add(&mut hash, guest.as_bytes());
            // The source's location does not count, but its name does: a copy into an existing directory keeps it.
            add(&mut hash, host.file_name().unwrap_or_default().as_bytes());
            add_source(&mut hash, host)?;
        }
    }
    Ok(hex(&hash.finalize()))
}

/// Hashes a part with its length in front, so that the parts `A`, `bc` differ from `Ab`, `c`.
fn add(hash: &mut Sha256, part: &[u8]) {
    hash.update((part.len() as u64).to_le_bytes());
    hash.update(part);
}

/// Hashes the names, modes and content of the copied files, but not their timestamps. Like the copy, this follows
/// `path` itself if it is a symlink, but treats the symlinks below it as links.
fn add_source(hash: &mut Sha256, path: &Path) -> Result<()> {
    let metadata = path.metadata().map_err(|e| {
        Error::new(ErrorKind::InvalidPath, format!("cannot find {}", path.display()))
            .hint("files that an image copies must exist on the host")
            .source(e)
    })?;
    add_mode(hash, &metadata);
    if metadata.is_dir() {
        return add_tree(hash, path);
    }
    if !metadata.is_file() {
        return Err(special_file_error(path));
    }
    add_file(hash, path)
}

fn add_tree(hash: &mut Sha256, dir: &Path) -> Result<()> {
    add(hash, b"directory");
    let listing = std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))?;
    let mut entries =
        listing.collect::<std::io::Result<Vec<_>>>().map_err(|e| Error::io("list", dir, e))?;
    // The key must not depend on the order in which the file system lists the entries.
    entries.order_by_key(std::fs::DirEntry::file_name);

    for entry in entries {
        let path = entry.path();
        let metadata = path.symlink_metadata().map_err(|e| Error::io("read", &path, e))?;
        add(hash, entry.file_name().as_bytes());
        if metadata.is_symlink() {
            let target = std::fs::read_link(&path).map_err(|e| Error::io("read", &path, e))?;
            add(hash, b"link");
            add(hash, target.as_os_str().as_bytes());
            continue;
        }
        add_mode(hash, &metadata);
        if metadata.is_dir() {
            add_tree(hash, &path)?;
        } else if metadata.is_file() {
            add_file(hash, &path)?;
        } else {
            return Err(special_file_error(&path));
        }
    }

    // Without this, the directory's last entry could not be told from the entry that follows the directory.
    add(hash, b"end");
    Ok(())
}

fn add_mode(hash: &mut Sha256, metadata: &std::fs::Metadata) {
    add(hash, &(metadata.permissions().mode() & PERMISSION_BITS).to_le_bytes());
}

fn add_file(hash: &mut Sha256, path: &Path) -> Result<()> {
    let read_error = |e| Error::io("read", path, e);
    let mut file = File::open(path).map_err(read_error)?;
    // `add` needs a whole part at once. So the file is streamed into a hash of its own, and that digest is the part.
    let mut content = Sha256::new();
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        match file.read(&mut block).map_err(read_error)? {
            0 => break,
            length => content.update(&block[..length]),
        }
    }
    add(hash, b"file");
    add(hash, &content.finalize());
    Ok(())
}

fn special_file_error(path: &Path) -> Error {
    Error::new(
        ErrorKind::InvalidPath,
        format!(
            "{} is a socket, pipe or device, which cannot be copied into an image",
            path.display()
        ),
    )
    .hint("copy only files and directories")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn run(line: &str) -> DeriveStep {
        DeriveStep::Run { exports: String::new(), line: line.to_owned(), env: Vec::new() }
    }

    fn key(parent: &str, step: &DeriveStep) -> String {
        step_key(parent, step).unwrap()
    }

    #[test]
    fn a_key_changes_with_all_that_shapes_the_layer() {
        let first = root_key("a", Arch::X86_64, 20);
        assert_eq!(first, root_key("a", Arch::X86_64, 20));
        let others = [
            root_key("b", Arch::X86_64, 20),
            root_key("a", Arch::Aarch64, 20),
            root_key("a", Arch::X86_64, 21),
        ];
        assert!(!others.contains(&first));
        let step = key(&first, &run("true"));
        assert_eq!(step, key(&first, &run("true")));
        assert_ne!(step, key(&others[0], &run("true")));
        assert_ne!(step, key(&first, &run("true ")));
        let env = |name: &str, value: &str| DeriveStep::Run {
            exports: String::new(),
            line: "true".to_owned(),
            env: vec![(name.to_owned(), value.to_owned())],
        };
        assert_ne!(step, key(&first, &env("A", "b")));
        assert_ne!(key(&first, &env("A", "b")), key(&first, &env("Ab", "")), "parts are apart");
        assert_eq!(step.len(), 64);
    }

    #[test]
    fn a_copys_key_goes_by_names_modes_and_content_and_not_by_place_or_time() {
        let dir = tempfile::tempdir().unwrap();
        let tree = |at: &str| {
            let tree = dir.path().join(at).join("site");
            std::fs::create_dir_all(tree.join("sub")).unwrap();
            std::fs::write(tree.join("index"), "hello").unwrap();
            std::fs::write(tree.join("sub/run"), "#!").unwrap();
            symlink("index", tree.join("link")).unwrap();
            tree
        };
        let of = |host: &Path| {
            key("p", &DeriveStep::Copy { host: host.to_owned(), guest: "/srv".to_owned() })
        };
        let one = tree("one");
        let two = tree("two");
        File::open(one.join("index")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let same = of(&one);
        assert_eq!(same, of(&two));
        let mut seen = vec![same];
        let mut changes: Vec<Box<dyn Fn()>> = Vec::new();
        let at = two.clone();
        changes.push(Box::new(move || std::fs::write(at.join("index"), "hellO").unwrap()));
        let at = two.clone();
        changes.push(Box::new(move || {
            let mode = std::fs::Permissions::from_mode(0o700);
            std::fs::set_permissions(at.join("sub/run"), mode).unwrap();
        }));
        let at = two.clone();
        changes.push(Box::new(move || std::fs::rename(at.join("sub"), at.join("zub")).unwrap()));
        let at = two.clone();
        changes.push(Box::new(move || {
            std::fs::remove_file(at.join("link")).unwrap();
            symlink("zub", at.join("link")).unwrap();
        }));
        for change in changes {
            change();
            let now = of(&two);
            assert!(!seen.contains(&now));
            seen.push(now);
        }
        let elsewhere = DeriveStep::Copy { host: one, guest: "/opt".to_owned() };
        assert!(!seen.contains(&key("p", &elsewhere)));
    }

    #[test]
    fn what_cannot_be_copied_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let copy = |host: &Path| {
            step_key("p", &DeriveStep::Copy { host: host.to_owned(), guest: "/x".to_owned() })
        };
        let absent = copy(&dir.path().join("absent")).unwrap_err();
        assert_eq!(absent.kind(), ErrorKind::InvalidPath);
        assert!(absent.report().contains("absent"), "{}", absent.report());
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("socket")).unwrap();
        let special = copy(dir.path()).unwrap_err();
        assert!(special.report().contains("socket, pipe or device"), "{}", special.report());
    }
}
