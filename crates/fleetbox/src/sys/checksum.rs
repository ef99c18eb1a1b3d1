//! Computes the Internet checksum (RFC 1071).
//!
//! fleetbox's userspace Ethernet switch checksums every frame, and cargo builds this library with its user's settings,
//! often unoptimized. An unoptimized Rust loop costs more than the system call that carries the frame, so x86-64 uses a
//! loop in assembly.

/// The one's complement sum of `start` and the big-endian 16-bit words of `bytes`.
pub(crate) fn sum(bytes: &[u8], start: u64) -> u16 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() >= 8 {
        let word_count = bytes.len() / 8;
        let mut words_sum: u64;
        // SAFETY: the loop reads `word_count` words, which is at least one, and all of them are inside `bytes`.
        unsafe {
            std::arch::asm!(
                "xor {sum}, {sum}",
                "2:",
                "adc {sum}, [{next}]",
                // Neither `lea` nor `dec` changes the carry flag, so the next `adc` adds the carry back in.
                "lea {next}, [{next} + 8]",
                "dec {left}",
                "jnz 2b",
                "adc {sum}, 0",
                sum = out(reg) words_sum,
                next = inout(reg) bytes.as_ptr() => _,
                left = inout(reg) word_count => _,
                options(nostack, readonly),
            );
        }
        // The loop added little-endian 64-bit words. A one's complement sum does not depend on word size, and a
        // different byte order only swaps its bytes (RFC 1071, section 2). So swap them back, fold the two halves into
        // `start`, and let the portable loop add the last few bytes.
        words_sum = words_sum.swap_bytes();
        let start = start + (words_sum >> 32) + (words_sum & 0xffff_ffff);
        return portable_sum(&bytes[word_count * 8..], start);
    }
    portable_sum(bytes, start)
}

/// The same sum in plain Rust. `high` and `low` accumulate the high and low bytes of the words separately, and `low`
/// begins with the start value.
#[expect(clippy::cast_lossless, reason = "`from` would be a call in an unoptimized build")]
fn portable_sum(mut bytes: &[u8], mut low: u64) -> u16 {
    let mut high = 0;
    while let &[a, b, c, d, e, f, g, h, ref rest @ ..] = bytes {
        high += a as u64 + c as u64 + e as u64 + g as u64;
        low += b as u64 + d as u64 + f as u64 + h as u64;
        bytes = rest;
    }
    while let &[a, b, ref rest @ ..] = bytes {
        high += a as u64;
        low += b as u64;
        bytes = rest;
    }
    if let &[last] = bytes {
        high += last as u64;
    }
    // Folding the carries back into the low 16 bits makes this a one's complement sum.
    let mut sum = (high << 8) + low;
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_1071_has_its_sum() {
        assert_eq!(sum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7], 0), 0xddf2);
    }

    #[test]
    fn both_loops_agree_at_every_length_and_alignment() {
        let noise = crate::sys::random::bytes::<80>().unwrap();
        for bytes in [noise, [0xff; 80], [0; 80]] {
            for begin in 0..8 {
                for end in begin..bytes.len() {
                    let part = &bytes[begin..end];
                    assert_eq!(sum(part, 70_000), portable_sum(part, 70_000), "{part:?}");
                }
            }
        }
    }
}
