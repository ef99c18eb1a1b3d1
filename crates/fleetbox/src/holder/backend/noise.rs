//! Owns keeping a VMM's harmless, endless warnings out of its log, of which errors show only the end.

use std::fs::File;
use std::io::Write;

use tokio::io::{AsyncRead, AsyncReadExt};

use crate::base::untrusted::console::LineCutter;
use crate::model::machine::Backend;

/// The texts of the lines to leave out.
pub(super) fn patterns(backend: Backend, has_memory_file: bool) -> &'static [&'static str] {
    match backend {
        // It has no level below warnings.
        Backend::CloudHypervisor => &[
            // Its balloon punches a hole into the memory's file for each page (`release_memory_range`). A restored
            // VM shares that file with all other forks, so it is read-only, and must stay so.
            "Failed to release memory for PFN",
            "Failed to release reported memory range",
            // The tap is in another network namespace. So the guest has an MTU of 1500, not the tap's 65,521.
            "Failed to query tap MTU",
        ],
        // The same for its balloon, which `confine` keeps from changing that file.
        Backend::Qemu if has_memory_file => &["Failed to fallocate"],
        _ => &[],
    }
}

/// Appends the VMM's output to the log until it ends, without the lines that have one of those texts.
pub(super) async fn copy_filtered(
    noise: &[&str],
    mut output: impl AsyncRead + Unpin,
    mut log: File,
) {
    let (mut lines, mut bytes) = (LineCutter::default(), vec![0; 64 << 10]);
    let mut keep = |line: &str| {
        if !line.is_empty() && !noise.iter().any(|text| line.contains(text)) {
            // On a full disk the line is lost, as it would be if the VMM wrote it.
            drop(log.write_all(format!("{line}\n").as_bytes()));
        }
    };
    while let Ok(count @ 1..) = output.read(&mut bytes).await {
        lines.take(&bytes[..count], &mut keep);
    }
    keep(&lines.unfinished());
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
