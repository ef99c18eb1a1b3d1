//! Speeds up a first boot by giving it the caches that an earlier first boot of the same image has compiled: AppArmor's
//! profile cache and netplan's Python bytecode.
//!
//! AppArmor runs before cloud-init could write any file, and the host cannot modify an ext4 file system. So the caches
//! are read from the earlier boot's disk and appended to the initrd, as a tar archive with a hook script that unpacks
//! it onto the root. The guest then discards the initrd.
//!
//! The files keep their modes and modification times, by which their readers decide whether they are current. The guest
//! therefore ends up with the same files as if it had compiled them.

use std::io;

use memchr::memmem;

use super::disk::{ImageDisk, ReadBudget};
use super::ext4::InodeKind;
use super::filesystem::ImageVolume;
use super::find;
use super::initramfs::{self, CPIO_TRAILER, S_IFREG};
use super::initrd::CPIO_ALIGNMENT;
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::qcow2::DiskChain;
use crate::guest;

/// A directory tree that contains caches.
struct CacheLocation {
    root: &'static str,
    /// Only paths that contain this text are caches.
    marker: &'static str,
}

const LOCATIONS: [CacheLocation; 2] = [
    CacheLocation { root: "/var/cache/apparmor", marker: "" },
    CacheLocation { root: "/usr/share/netplan", marker: "/__pycache__" },
];
// A guest has written the disk, so it is untrusted and the walk is bounded.
const ENTRIES_MAX: usize = 2000;
const ARCHIVE_BYTES_MAX: u64 = 16 << 20;

/// The path of the hook in the initrd. initramfs-tools sources this file after each of its own scripts.
const HOOK: &str = "conf/param.conf";
/// The path at which the hook expects the caches.
const ARCHIVE: &str = "fleetbox-boot-cache.tar";

/// Reads the caches from the disk `booted`, whose first boot has finished, and appends them to the image's decompressed
/// `initrd`. Returns `None` if there are no caches, or if this initrd would not run the hook.
pub(crate) fn initrd_with_caches(initrd: Vec<u8>, booted: &DiskChain) -> Result<Option<Vec<u8>>> {
    append_caches(initrd, booted)
}

fn append_caches(mut initrd: Vec<u8>, booted: &dyn ImageDisk) -> Result<Option<Vec<u8>>> {
    if !can_add_hook(&initrd) {
        return Ok(None);
    }
    let budget = ReadBudget::new();
    let Some((root, _)) = find::open_root(booted, &budget) else { return Ok(None) };
    let Some(archive) = archive_caches(&root)? else { return Ok(None) };

    // The kernel unpacks concatenated cpio archives into one file system, if each starts at an aligned offset.
    initrd.resize(initrd.len().next_multiple_of(CPIO_ALIGNMENT), 0);
    initrd.extend(initramfs::cpio(&[
        (HOOK, S_IFREG | 0o644, guest::boot::BOOT_CACHE.text.as_bytes()),
        (ARCHIVE, S_IFREG | 0o600, &archive),
        (CPIO_TRAILER, 0, &[]),
    ]));
    Ok(Some(initrd))
}

/// Whether this is an uncompressed initrd from initramfs-tools, without a hook of its own that ours would overwrite.
/// Other tools do not source the hook. The `ORDER` file, a list of boot scripts, identifies initramfs-tools.
fn can_add_hook(initrd: &[u8]) -> bool {
    // A cpio archive stores each path as plain text with a final NUL, so a byte search finds it.
    let has_file = |path: &str| memmem::find(initrd, format!("{path}\0").as_bytes()).is_some();
    let is_cpio = initrd.starts_with(b"0707");
    is_cpio && has_file("scripts/init-bottom/ORDER") && !has_file(HOOK)
}

/// Returns a tar archive of the caches, or `None` if there are none.
fn archive_caches(root: &ImageVolume<'_>) -> Result<Option<Vec<u8>>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut entry_count = 0;
    for location in LOCATIONS {
        let mut pending_dirs = vec![location.root.to_owned()];
        while let Some(dir) = pending_dirs.pop() {
            for name in root.list_dir(&dir) {
                if name == "." || name == ".." {
                    continue;
                }
                entry_count += 1;
                if entry_count > ENTRIES_MAX {
                    let message = format!("the boot caches have more than {ENTRIES_MAX} files");
                    return Err(Error::new(ErrorKind::ImageUnreadable, message));
                }

                let path = format!("{dir}/{name}");
                // A directory without the marker is not archived, but is still searched, because caches may lie below
                // it.
                if path.contains(location.marker) {
                    append_entry(&mut archive, root, &path)?;
                }
                // With `false`, a symbolic link is not followed, so the walk stays inside this tree.
                if root.inode(&path, false).is_some_and(|inode| inode.kind == InodeKind::Directory)
                {
                    pending_dirs.push(path);
                }
            }
        }
    }

    // `list_dir` and `inode` treat whatever they cannot read as missing, and only remember the error. Report it now,
    // rather than return an incomplete archive.
    if let Some(error) = root.take_error() {
        return Err(error);
    }
    if archive.get_ref().is_empty() {
        return Ok(None);
    }
    Ok(Some(archive.into_inner()?))
}

/// Appends a file or a directory. Anything else is skipped, because neither AppArmor nor Python creates it.
fn append_entry(
    archive: &mut tar::Builder<Vec<u8>>,
    root: &ImageVolume<'_>,
    path: &str,
) -> Result<()> {
    let Some(inode) = root.inode(path, false) else { return Ok(()) };
    let mut header = tar::Header::new_ustar();
    let mut content = Vec::new();
    match inode.kind {
        InodeKind::Directory => header.set_entry_type(tar::EntryType::Directory),
        InodeKind::File => {
            let room_bytes = ARCHIVE_BYTES_MAX.saturating_sub(archive.get_ref().len() as u64);
            content = root.read(path, room_bytes)?;
        }
        InodeKind::Symlink | InodeKind::Other => return Ok(()),
    }
    header.set_size(content.len() as u64);
    header.set_mode(inode.permissions.into());
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(inode.modified.as_secs());

    // AppArmor ignores a cache that is even a nanosecond older than its profile. A tar header only holds whole seconds,
    // so the exact time goes into a pax extension.
    let modified = format!("{}.{:09}", inode.modified.as_secs(), inode.modified.subsec_nanos());
    archive.append_pax_extensions([("mtime", modified.as_bytes())])?;
    let relative_path = &path[1..];
    Ok(archive.append_data(&mut header, relative_path, io::Cursor::new(content))?)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::Command;

    use super::*;

    const INITRD: &[u8] = b"070701 scripts/init-bottom/ORDER\0";

    fn shell(dir: &std::path::Path, script: &str) -> String {
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")]).current_dir(dir);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A disk with the files that `script` makes, and then changed by the `debugfs` request.
    fn disk(dir: &std::path::Path, script: &str, request: &str) -> Option<File> {
        if shell(dir, "command -v debugfs || true").is_empty() {
            crate::base::skip::missing("debugfs");
            return None;
        }
        shell(dir, &format!("mkdir -p root/etc; cd root; : >etc/fstab; {script}"));
        shell(
            dir,
            &format!("mke2fs -q -t ext4 -I 256 -d root disk 64M; debugfs -w -R '{request}' disk"),
        );
        Some(File::open(dir.join("disk")).unwrap())
    }

    #[test]
    fn only_the_caches_arrive_with_their_modes_and_times() {
        let dir = tempfile::tempdir().unwrap();
        let files = "umask 022; mkdir -p var/cache/apparmor/a.0 usr/share/netplan/cli/__pycache__
            echo profile >var/cache/apparmor/a.0/man; chmod -R go= var/cache/apparmor/a.0
            ln -s /etc var/cache/apparmor/link
            : >usr/share/netplan/cli/core.py; : >usr/share/netplan/cli/__pycache__/core.pyc
            find . -exec touch -hd @1000 {} +";
        // The nanoseconds are stored above two bits of the seconds.
        let request = "set_inode_field /var/cache/apparmor/a.0/man mtime_extra 20";
        let Some(disk) = disk(dir.path(), files, request) else { return };

        let initrd = append_caches(INITRD.to_vec(), &disk).unwrap().unwrap();
        assert!(initrd.starts_with(INITRD));
        let name_end =
            memmem::find(&initrd, format!("{ARCHIVE}\0").as_bytes()).unwrap() + ARCHIVE.len() + 1;
        std::fs::write(dir.path().join("tar"), &initrd[name_end.next_multiple_of(4)..]).unwrap();
        let list = "mkdir out; tar -C out -xpf tar; cd out; cat var/cache/apparmor/*/man
            find . ! -type d -printf '%p %m %T@\\n' | sort; stat -c %a var/cache/apparmor/a.0";
        let expected = "profile\n./usr/share/netplan/cli/__pycache__/core.pyc 644 1000.0000000000\n\
                        ./var/cache/apparmor/a.0/man 600 1000.0000000050\n700\n";
        assert_eq!(shell(dir.path(), list), expected);

        for other in
            [&b"\x1f\x8b packed"[..], b"070701 dracut", &[INITRD, b"conf/param.conf\0"].concat()]
        {
            assert_eq!(append_caches(other.to_vec(), &disk).unwrap(), None);
        }
    }

    #[test]
    fn an_oversized_cache_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let files = "mkdir -p var/cache/apparmor; truncate -s 17M var/cache/apparmor/large";
        let Some(disk) = disk(dir.path(), files, "stats") else { return };
        let error = append_caches(INITRD.to_vec(), &disk).unwrap_err();
        assert!(error.report().contains("the maximum is 16"), "{}", error.report());
    }
}
