//! Encodes captures as pcapng (draft-ietf-opsawg-pcapng): one section with one interface, then a block for each frame.

use crate::sys::fd::ReceivedFrame;

/// The snap length: longer frames are truncated. A TCP segment that has not been split yet can reach 64 KiB.
pub(super) const FRAME_BYTES_MAX: usize = 262_144;
const SECTION_HEADER_BLOCK: u32 = 0x0a0d_0d0a;
/// Tells a reader the file's byte order, so all fields can be written in native order.
const BYTE_ORDER_MAGIC: u32 = 0x1a2b_3c4d;
const VERSION: [u16; 2] = [1, 0];
const INTERFACE_DESCRIPTION_BLOCK: u32 = 1;
const LINK_ETHERNET: u16 = 1;
const ENHANCED_PACKET_BLOCK: u32 = 6;
/// The interface options `if_name` and `if_tsresol`.
const OPTION_NAME: u16 = 2;
const OPTION_RESOLUTION: u16 = 9;
/// The timestamp resolution, as a negative power of ten.
const NANOSECONDS: [u8; 1] = [9];
/// The size of a block's type and its two length fields.
const BLOCK_OVERHEAD_BYTES: usize = 12;
/// The size of a packet block without the frame and its padding.
const PACKET_OVERHEAD_BYTES: usize = 32;

/// Returns the start of a file: the section header and the interface description.
pub(super) fn header(interface: &str) -> Vec<u8> {
    let mut header = Vec::new();
    let mut section = BYTE_ORDER_MAGIC.to_ne_bytes().to_vec();
    section.extend(VERSION.iter().flat_map(|part| part.to_ne_bytes()));
    // The section's length is not known.
    section.extend(u64::MAX.to_ne_bytes());
    push_block(&mut header, SECTION_HEADER_BLOCK, &[&section]);
    let mut description = LINK_ETHERNET.to_ne_bytes().to_vec();
    // A reserved field.
    description.extend([0; 2]);
    description.extend((FRAME_BYTES_MAX as u32).to_ne_bytes());
    for (option, value) in [(OPTION_NAME, interface.as_bytes()), (OPTION_RESOLUTION, &NANOSECONDS)]
    {
        description.extend(option.to_ne_bytes());
        description.extend((value.len() as u16).to_ne_bytes());
        description.extend(value);
        description.resize(description.len().next_multiple_of(4), 0);
    }
    // An option with the number 0 ends the list.
    description.extend([0; 4]);
    push_block(&mut header, INTERFACE_DESCRIPTION_BLOCK, &[&description]);
    header
}

/// How many bytes a frame takes in the file.
pub(super) fn block_bytes(frame_bytes: usize) -> usize {
    PACKET_OVERHEAD_BYTES + frame_bytes.next_multiple_of(4)
}

/// Appends the packet block for one frame.
pub(super) fn push_frame(file: &mut Vec<u8>, frame: &[u8], received: ReceivedFrame) {
    let at_ns = u64::try_from(received.at.as_nanos()).unwrap_or(u64::MAX);
    // The interface index, the timestamp's high and low words, the captured length and the original length.
    let words = [
        0,
        (at_ns >> 32) as u32,
        at_ns as u32,
        frame.len() as u32,
        u32::try_from(received.length).unwrap_or(u32::MAX),
    ];
    let words: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    push_block(file, ENHANCED_PACKET_BLOCK, &[&words, frame]);
}

/// Appends a block: its type, its length, the body padded to 32 bits, and the length again.
fn push_block(file: &mut Vec<u8>, kind: u32, parts: &[&[u8]]) {
    let bytes: usize = parts.iter().map(|part| part.len()).sum();
    let length = ((BLOCK_OVERHEAD_BYTES + bytes.next_multiple_of(4)) as u32).to_ne_bytes();
    file.extend(kind.to_ne_bytes());
    file.extend(length);
    for part in parts {
        file.extend(*part);
    }
    file.resize(file.len() + bytes.next_multiple_of(4) - bytes, 0);
    file.extend(length);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn words(bytes: &[u8]) -> Vec<u32> {
        bytes.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word)).collect()
    }

    #[test]
    fn the_bytes_are_those_of_the_format() {
        let header = header("web");
        assert_eq!(words(&header)[..3], [0x0a0d_0d0a, 28, 0x1a2b_3c4d]);
        let interface = &header[28..];
        assert_eq!(words(interface)[..4], [1, 40, 1, 262_144]);
        assert_eq!(interface[20..23], *b"web");
        assert_eq!(interface.len(), 40);
        let mut file = Vec::new();
        let at = Duration::new(5, 7);
        push_frame(&mut file, b"abcde", ReceivedFrame { bytes: 5, length: 9, at });
        assert_eq!(file.len(), block_bytes(5));
        assert_eq!(words(&file)[..7], [6, 40, 0, 1, 705_032_711, 5, 9]);
        assert_eq!(file[28..36], *b"abcde\0\0\0");
        assert_eq!(words(&file)[9], 40);
    }
}
