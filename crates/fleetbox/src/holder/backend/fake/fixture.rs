//! Imitates mounted *fixtures*, read-only copies of host directories, for the fake guest that stands in for a VM in
//! fleetbox's own tests. Its commands run on the host and cannot mount anything.
//!
//! Each fixture's ext4 image is unpacked into a host directory. Before a command runs, the fixture's guest path in its
//! text is replaced with that directory. Unlike in a real fixture, directories stay writable, so that the VM can be
//! removed.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use ext4_view::Ext4;
use serde_json::Value;

use crate::base::absent::absent_is_none;
use crate::model::plan::BootPlan;

/// The position of the mount program's source code in the seed's command. The words before it start a shell.
const PROGRAM_INDEX: usize = 3;

/// A path in the guest, and the host path that replaces it.
pub(super) type MountedPath = (String, PathBuf);

/// Unpacks the fixtures that the cloud-init seed, `config`, makes a real guest mount at each boot. The plan only lists
/// each drive's image and serial number, so the guest paths have to come from the seed.
pub(super) fn mount(plan: &BootPlan, config: &Value) -> io::Result<Vec<MountedPath>> {
    let mut mounted = Vec::new();
    for pair in mount_arguments(config).chunks(2) {
        let [serial, guest_path] = pair else { continue };
        let Some(drive) = plan.fixtures.iter().find(|drive| drive.serial == *serial) else {
            return Err(io::Error::other(format!("there is no drive {serial}")));
        };

        let dir = plan.seed.with_file_name("mounted").join(serial);
        absent_is_none(std::fs::remove_dir_all(&dir))?;
        std::fs::create_dir_all(&dir)?;
        let ext4 = Ext4::load_from_path(&drive.image).map_err(io::Error::other)?;
        unpack(&ext4, b"/", &dir)?;

        // A command may contain the path in single quotes, where a quote in the path is escaped.
        mounted.push((guest_path.replace('\'', "'\\''"), dir.clone()));
        mounted.push(((*guest_path).to_owned(), dir));
    }
    // The first match wins, and a fixture inside another one must win, so the longest paths come first.
    mounted.sort_by_key(|(path, _)| std::cmp::Reverse(path.len()));
    Ok(mounted)
}

/// Finds the seed's boot command that mounts the fixtures, and returns its arguments: a drive's serial number and a
/// guest path for each fixture.
fn mount_arguments(config: &Value) -> Vec<&str> {
    let Some(commands) = config["bootcmd"].as_array() else { return Vec::new() };
    for words in commands {
        let program = words[PROGRAM_INDEX].as_str().unwrap_or_default();
        if program.contains("def mount_fixture")
            && let Some(words) = words.as_array()
        {
            return words.iter().filter_map(Value::as_str).skip(PROGRAM_INDEX + 1).collect();
        }
    }
    Vec::new()
}

/// Replaces each guest path from `mounted` in a command line with its host path.
pub(super) fn rewrite_paths(mounted: &[MountedPath], line: &[u8]) -> Vec<u8> {
    let mut rewritten = Vec::new();
    let mut rest = line;
    while !rest.is_empty() {
        let found = mounted.iter().find(|(guest_path, _)| starts_with_path(rest, guest_path));
        if let Some((guest_path, host_path)) = found {
            rewritten.extend_from_slice(host_path.as_os_str().as_bytes());
            rest = &rest[guest_path.len()..];
        } else {
            rewritten.push(rest[0]);
            rest = &rest[1..];
        }
    }
    rewritten
}

/// Whether the text starts with the path, and the path's last name ends there. `/srv/a` does not match `/srv/ab`.
fn starts_with_path(text: &[u8], path: &str) -> bool {
    let Some(after) = text.strip_prefix(path.as_bytes()) else { return false };
    let continues_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.-".contains(byte);
    !after.first().is_some_and(continues_name)
}

/// Recursively copies the directory `from` in the image into the host directory `to`.
fn unpack(ext4: &Ext4, from: &[u8], to: &Path) -> io::Result<()> {
    let ext4_path = |bytes: &[u8]| ext4_view::PathBuf::try_from(bytes).map_err(io::Error::other);
    for entry in ext4.read_dir(&ext4_path(from)?).map_err(io::Error::other)? {
        let entry = entry.map_err(io::Error::other)?;
        let name = entry.file_name();
        let name: &[u8] = name.as_ref();
        if name == b"." || name == b".." {
            continue;
        }

        let source_bytes = [from.strip_suffix(b"/").unwrap_or(from), b"/", name].concat();
        let target = to.join(OsStr::from_bytes(name));
        let file_type = entry.file_type().map_err(io::Error::other)?;
        let source = ext4_path(&source_bytes)?;
        if file_type.is_dir() {
            std::fs::create_dir(&target)?;
            unpack(ext4, &source_bytes, &target)?;
        } else if file_type.is_symlink() {
            let link_text = ext4.read_link(&source).map_err(io::Error::other)?;
            symlink(OsStr::from_bytes(link_text.as_ref()), &target)?;
        } else {
            std::fs::write(&target, ext4.read(&source).map_err(io::Error::other)?)?;
            let mode = ext4.metadata(&source).map_err(io::Error::other)?.mode();
            let permissions = std::fs::Permissions::from_mode(u32::from(mode & 0o777));
            std::fs::set_permissions(&target, permissions)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_names_alone_are_paths_of_a_fixture() {
        let mounted = [("/srv/a/in".to_owned(), "/2".into()), ("/srv/a".to_owned(), "/1".into())];
        for (line, asked) in [
            ("cat /srv/a/x /srv/ab", "cat /1/x /srv/ab"),
            ("ls /srv/a; ls '/srv/a/in'", "ls /1; ls '/2'"),
            ("ls /srv/a/in/y", "ls /2/y"),
        ] {
            assert_eq!(rewrite_paths(&mounted, line.as_bytes()), asked.as_bytes());
        }
    }
}
