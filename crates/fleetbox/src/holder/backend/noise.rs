//! Filters known, harmless warnings out of a VMM's log.
//!
//! Some warnings are repeated for every page of the guest's memory. An error report only shows the end of the log, so
//! they would push out the lines that matter.

use std::fs::File;
use std::io::Write;

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::base::untrusted::console::LineCutter;
use crate::model::machine::Backend;

const READ_BYTES: usize = 64 << 10;

/// The substrings that identify the lines to drop. `has_memory_file` is whether the guest's memory is mapped from a
/// snapshot's file.
pub(super) fn patterns(backend: Backend, has_memory_file: bool) -> &'static [&'static str] {
    match backend {
        // cloud-hypervisor has no log level that omits warnings.
        Backend::CloudHypervisor => &[
            // The balloon tries to punch a hole into the memory file for each page (`release_memory_range`). That fails
            // in a VM restored from a snapshot, because all such VMs share the snapshot's file, which must stay
            // read-only.
            "Failed to release memory for PFN",
            "Failed to release reported memory range",
            // The tap is in another network namespace. The guest therefore gets an MTU of 1500, not the tap's 65,521.
            "Failed to query tap MTU",
        ],
        // QEMU's balloon tries to punch the same holes, and the seccomp filter from `confine` refuses them.
        Backend::Qemu if has_memory_file => &["Failed to fallocate"],
        _ => &[],
    }
}

/// Appends the VMM's output to the log until the output ends. Drops empty lines, and lines that contain a pattern.
pub(super) async fn copy_filtered(
    patterns: &[&str],
    mut output: impl AsyncRead + Unpin,
    mut log: File,
) {
    let mut write_line = |line: &str| {
        let is_noise = patterns.iter().any(|pattern| line.contains(pattern));
        if !line.is_empty() && !is_noise {
            // On a full disk the line is lost, as it would be if the VMM wrote to the log directly.
            drop(log.write_all(format!("{line}\n").as_bytes()));
        }
    };

    let mut lines = LineCutter::default();
    let mut buffer = vec![0; READ_BYTES];
    while let Ok(count @ 1..) = output.read(&mut buffer).await {
        lines.take(&buffer[..count], &mut write_line);
    }
    write_line(&lines.unfinished());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_balloon_does_not_push_an_error_out_of_the_log() {
        let page = "cloud-hypervisor: 1.5s: <_balloon> WARN:virtio-devices/src/balloon.rs:329 -- Failed to release \
                    memory for PFN 0x1234: Fallocate fail.\n";
        let said = format!("first\n{}Error: the last words", page.repeat(2000));
        let log = tempfile::NamedTempFile::new().unwrap();
        copy_filtered(
            patterns(Backend::CloudHypervisor, true),
            said.as_bytes(),
            log.reopen().unwrap(),
        )
        .await;
        assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "first\nError: the last words\n");
    }
}
