//! Drops capabilities (capabilities(7)), both from the calling thread and from the programs that it runs. Capabilities
//! are per thread, so other threads keep theirs.

use std::io;

use rustix::io::Errno;
use rustix::thread::{self, CapabilitiesSecureBits, CapabilitySet, CapabilitySets};

/// Permanently turns off the special treatment of uid 0, so that a program gains no capabilities by running as root.
const SECURE_BITS: CapabilitiesSecureBits = CapabilitiesSecureBits::NO_ROOT
    .union(CapabilitiesSecureBits::NO_ROOT_LOCKED)
    .union(CapabilitiesSecureBits::NO_SETUID_FIXUP)
    .union(CapabilitiesSecureBits::NO_SETUID_FIXUP_LOCKED);

/// Drops all of the calling thread's capabilities except `kept`, and empties its inheritable and ambient sets. Safe
/// between fork and exec.
pub(crate) fn keep_only(kept: CapabilitySet) -> io::Result<()> {
    let permitted = thread::capabilities(None)?.permitted & kept;
    let inheritable = CapabilitySet::empty();
    let sets = CapabilitySets { effective: permitted, permitted, inheritable };
    thread::set_capabilities(None, sets)?;
    Ok(thread::clear_ambient_capability_set()?)
}

/// Removes all capabilities except `kept` from the bounding set, so that no program that this thread runs can ever gain
/// them, even as root. If the thread is not allowed to do this, it has no capabilities to pass on, and nothing happens.
/// Safe between fork and exec.
pub(crate) fn drop_bounding(kept: CapabilitySet) -> io::Result<()> {
    for number in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << number);
        if kept.contains(capability) {
            continue;
        }
        match thread::remove_capability_from_bounding_set(capability) {
            // The number of capabilities (about 41) depends on the kernel. This is the first that it does not know.
            Err(Errno::INVAL) => break,
            Err(Errno::PERM) => return Ok(()),
            result => result?,
        }
    }
    // With these bits, a program that runs as uid 0 starts without any capability. It would lose those in `kept` too,
    // so the bits are only set if there are none to pass on.
    if kept.is_empty() {
        thread::set_capabilities_secure_bits(SECURE_BITS)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_this_thread(field: &str) -> u64 {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with(field)).unwrap();
        u64::from_str_radix(line.split_whitespace().last().unwrap(), 16).unwrap()
    }

    #[test]
    fn a_thread_keeps_what_it_says_of_what_it_had() {
        std::thread::spawn(|| {
            let had = of_this_thread("CapPrm");
            let kept = CapabilitySet::CHOWN | CapabilitySet::KILL;
            drop_bounding(kept).unwrap();
            keep_only(kept).unwrap();
            assert_eq!(of_this_thread("CapPrm"), had & kept.bits());
            assert_eq!(of_this_thread("CapEff"), had & kept.bits());
            assert_eq!(of_this_thread("CapInh") | of_this_thread("CapAmb"), 0);
            drop_bounding(CapabilitySet::empty()).ok();
            keep_only(CapabilitySet::empty()).unwrap();
            assert_eq!(of_this_thread("CapPrm") | of_this_thread("CapEff"), 0);
        })
        .join()
        .unwrap();
    }
}
