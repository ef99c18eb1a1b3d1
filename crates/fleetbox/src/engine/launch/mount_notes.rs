//! Warns about mounts, fixtures and files that may not work as the user expects.

use std::time::Duration;

use crate::base::env;
use crate::base::progress::ProgressSink;
use crate::model::spec::VmSpec;
use crate::ssh::{Command, Session};

/// The first Linux version with shared mappings of uncached FUSE files (`FUSE_DIRECT_IO_ALLOW_MMAP`, protocol 7.39).
const SHARED_MMAP_SINCE: [u32; 2] = [6, 6];
/// This only bounds a guest that hangs.
const UNAME_TIMEOUT: Duration = Duration::from_mins(3);
const UNAME_BYTES_MAX: u64 = 64 << 10;

/// Warns about each guest path with a colon, which may be an option that fleetbox does not know.
pub(super) fn note_colons(spec: &VmSpec, progress: &ProgressSink) {
    let mounts = spec.mounts.iter().map(|mount| &mount.guest);
    let fixtures = spec.fixtures.iter().map(|fixture| &fixture.guest);
    let files = spec.user_data.files.iter().map(|(path, _)| path);
    for path in mounts.chain(fixtures).chain(files) {
        if let Some(colon) = path.find(':') {
            let suffix = &path[colon..];
            progress.note(format!(
                "{suffix:?} is treated as part of the guest path {path:?}, not as an option"
            ));
        }
    }
}

/// Warns if shared mappings will fail on live mounts. Programs only report "No such device" or an I/O error.
pub(super) async fn note_missing_mmap(session: &Session, spec: &VmSpec, progress: &ProgressSink) {
    // A live mount shares a host directory over FUSE. It is uncached by default, and only uncached files have the
    // problem.
    if spec.mounts.is_empty() || env::mount_cache() {
        return;
    }
    let mut uname = Command::new(session.clone(), "uname");
    uname.arg("-r").timeout(UNAME_TIMEOUT).output_limit_bytes(UNAME_BYTES_MAX);
    // Also warn if the kernel version cannot be read.
    if !uname.output().await.is_ok_and(|output| has_shared_mmap(&output.stdout_text())) {
        let [major, minor] = SHARED_MMAP_SINCE;
        progress.note(format!(
            "shared mmap on a live mount (SQLite's WAL, libgit2) requires Linux {major}.{minor} in the guest; \
             if you need it, start with FLEETBOX_MOUNT_CACHE=1 or use a newer image, such as debian-13"
        ));
    }
}

fn has_shared_mmap(kernel_release: &str) -> bool {
    let numbers = kernel_release.split(|c: char| !c.is_ascii_digit());
    numbers.map_while(|number| number.parse::<u32>().ok()).ge(SHARED_MMAP_SINCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_compared_by_their_numbers() {
        for release in ["6.6.0", "6.12.43+deb13-cloud-amd64\n", "7.0-rc1"] {
            assert!(has_shared_mmap(release), "{release}");
        }
        for release in ["6.1.0-50-cloud-amd64\n", "5.15.0", ""] {
            assert!(!has_shared_mmap(release), "{release}");
        }
    }
}
