//! Patches one byte of a saved device state, so that the clock of a KVM guest keeps running after a restore.
//!
//! A snapshot's device state is written by a second QEMU, which has received the VM but never run it (see `save`). When
//! QEMU writes the state, it reads the guest's clock from KVM again, unless the VM ran and was stopped
//! (`kvmclock_pre_save` in its source). In that second QEMU, KVM was never given the guest's clock, and instead returns
//! the time since that QEMU created its VM. A guest restored from such a state would see time stand still until KVM's
//! clock reaches the old value.
//!
//! The fix is to clear the flag that marks the saved clock as reliable. QEMU then computes the clock from the guest's
//! memory and the CPU's time stamp counter, which were both saved correctly. The rest of the state is not parsed. The
//! property `kvmclock.x-mach-use-reliable-get-clock` did the same without a patch, but QEMU 11.1 no longer has it.

use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;

use crate::sys::nofollow;

/// The bytes that precede the flag: the marker of a subsection (QEMU's `migration/vmstate.c`), the length of its name,
/// the name, and its version.
const RELIABLE_FLAG_PREFIX: &[u8] = b"\x05\x1akvmclock/clock_is_reliable\0\0\0\x01";

/// How much of a state is searched. Without the guest's memory, a state is a few megabytes, and the CPUs come first.
const STATE_BYTES_MAX: u64 = 256 << 20;

/// Clears the flag in this state file. A VM without KVM has no such flag, and its file is left unchanged.
pub(super) fn mark_unreliable(state_file: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(state_file, OFlags::RDWR)?;
    let mut state = Vec::new();
    file.by_ref().take(STATE_BYTES_MAX).read_to_end(&mut state)?;

    let mut windows = state.windows(RELIABLE_FLAG_PREFIX.len());
    let Some(prefix_offset) = windows.position(|window| window == RELIABLE_FLAG_PREFIX) else {
        return Ok(());
    };
    let flag_offset = prefix_offset + RELIABLE_FLAG_PREFIX.len();
    file.write_all_at(&[0], flag_offset as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state as it is after the patch.
    fn taken(state: &[u8]) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let device = dir.path().join("device");
        std::fs::write(&device, state).unwrap();
        mark_unreliable(&device).unwrap();
        std::fs::read(&device).unwrap()
    }

    #[test]
    fn a_clock_of_a_machine_that_never_ran_is_not_relied_upon() {
        // The layout that QEMU 7.2 and 11.1 write: a section, its clock, the subsection, the section's footer.
        let state = |reliable: u8| {
            let clock = b"\x04\0\0\0\x2d\x08kvmclock\0\0\0\0\0\0\0\x01\0\0\0\0\x12\x34\x56\x78";
            [clock, RELIABLE_FLAG_PREFIX, &[reliable], b"\x7e\0\0\0\x2d".as_slice()].concat()
        };
        assert_eq!(taken(&state(1)), state(0));
        assert_eq!(taken(&state(0)), state(0));
    }

    #[test]
    fn a_state_without_that_clock_stays_as_it_is() {
        let described =
            br#"{"name":"kvmclock","subsections":[{"vmsd_name":"kvmclock/clock_is_reliable"}]}"#;
        assert_eq!(taken(described), described);
        assert_eq!(taken(b""), b"");
    }
}
