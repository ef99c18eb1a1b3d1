//! Owns correcting the one error in the state that QEMU writes for a VM which it received but never ran: the clock
//! of a guest on KVM. It must not know the rest of the state.
//!
//! When QEMU writes the state, it reads the guest's clock again from KVM, unless its VM ran and was stopped
//! (`kvmclock_pre_save` in its source). In a QEMU that received a VM only to save it, KVM was never given that
//! clock, and returns its own age. A guest restored from such a state would see its time stand still until KVM's clock
//! reaches the old value. So the state is changed to say that the clock is not reliable: QEMU then computes it from the
//! guest's memory and the processor's counter, which are both as they were.

use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;

use crate::sys::nofollow;

/// The bytes before the one that says whether the clock can be relied upon: a subsection (QEMU's
/// `migration/vmstate.c`), its name with the length before it, its version.
const RELIABLE_FLAG_PREFIX: &[u8] = b"\x05\x1akvmclock/clock_is_reliable\0\0\0\x01";

/// How much of a state is searched. Without the memory a state has some megabytes, and processors come first.
const STATE_BYTES_MAX: u64 = 256 << 20;

/// Makes a VM that is restored from that state take the clock from its memory. Without KVM there is no such
/// clock, and nothing to change.
pub(super) fn mark_unreliable(device: &Path) -> io::Result<()> {
    let mut file = nofollow::open_file(device, OFlags::RDWR)?;
    let mut state = Vec::new();
    file.by_ref().take(STATE_BYTES_MAX).read_to_end(&mut state)?;
    let Some(at) =
        state.windows(RELIABLE_FLAG_PREFIX.len()).position(|part| part == RELIABLE_FLAG_PREFIX)
    else {
        return Ok(());
    };
    file.write_all_at(&[0], (at + RELIABLE_FLAG_PREFIX.len()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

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
