//! Merges consecutive data segments of one connection, or consecutive acknowledgements, so that the gateway handles
//! them as one packet. The frames come from a guest, so no field is trusted.

use super::{
    ACK, IP_ADDRESSES, IP_HEADER, IP_LENGTH, PROTOCOL_TCP, PSH, TCP_ACKNOWLEDGED, TCP_FLAGS,
    TCP_HEADER_LENGTH, TCP_OPTIONS, TCP_SEQUENCE, TCP_WINDOW, finish_ip_header, headers_bytes,
    ip_sum, tcp_sum, u32_at,
};

/// An Ethernet header plus the largest packet that IPv4's length field allows.
const FRAME_BYTES_MAX: usize = IP_HEADER + u16::MAX as usize;

/// The segments that have been merged so far, as one frame.
#[derive(Debug, Default)]
pub(crate) struct SegmentMerger {
    frame: Vec<u8>,
    next_sequence: u32,
}

impl SegmentMerger {
    /// Starts over with this frame. Returns false if it is not a plain segment with correct checksums.
    pub(crate) fn begin(&mut self, frame: &[u8]) -> bool {
        self.frame.clear();
        if !is_plain(frame) || !has_correct_checksums(frame) {
            return false;
        }
        self.frame.extend_from_slice(frame);
        let payload_bytes = frame.len() - headers_bytes(frame);
        self.next_sequence = u32_at(frame, TCP_SEQUENCE).wrapping_add(payload_bytes as u32);
        true
    }

    /// Merges the frame with the earlier ones. Returns false, and changes nothing, unless it continues them. A frame
    /// with a wrong checksum is refused, because the gateway cannot detect the damage once it is merged.
    pub(crate) fn append(&mut self, frame: &[u8]) -> bool {
        if self.frame.is_empty() || !is_plain(frame) {
            return false;
        }
        let merged = self.frame.as_slice();
        // Compare the Ethernet header, the IP addresses and the ports. The switch only checks the first frame's source
        // addresses, so this also keeps a spoofed frame from being appended.
        let continues = frame[..IP_LENGTH] == merged[..IP_LENGTH]
            && frame[IP_ADDRESSES..TCP_SEQUENCE] == merged[IP_ADDRESSES..TCP_SEQUENCE]
            && frame[TCP_HEADER_LENGTH] == merged[TCP_HEADER_LENGTH]
            && u32_at(frame, TCP_SEQUENCE) == self.next_sequence;
        if !continues || !has_correct_checksums(frame) {
            return false;
        }

        let headers = headers_bytes(frame);
        let payload = &frame[headers..];
        // Sequence numbers wrap around, so the sign of the difference tells which is later.
        let ack_advance =
            u32_at(frame, TCP_ACKNOWLEDGED).wrapping_sub(u32_at(merged, TCP_ACKNOWLEDGED));
        if payload.is_empty() {
            // Acknowledgements are cumulative, so a later one replaces an earlier one. Duplicates must all get through,
            // because they are how the guest reports a loss.
            let replaces = merged.len() == headers && ack_advance.cast_signed() > 0;
            if replaces {
                self.frame.copy_from_slice(frame);
            }
            return replaces;
        }

        // The merged frame keeps the first segment's header, so a new acknowledgement, window or option would be lost.
        let extends = merged.len() > headers
            && merged.len() + payload.len() <= FRAME_BYTES_MAX
            && ack_advance == 0
            && frame[TCP_WINDOW] == merged[TCP_WINDOW]
            && frame[TCP_WINDOW + 1] == merged[TCP_WINDOW + 1]
            && (headers == TCP_OPTIONS
                || frame[TCP_OPTIONS..headers] == merged[TCP_OPTIONS..headers]);
        if extends {
            self.frame.extend_from_slice(payload);
            self.next_sequence = self.next_sequence.wrapping_add(payload.len() as u32);
        }
        extends
    }

    /// Passes the merged frame to `receiver`, if there is one. Its TCP checksum is stale, but each part's was correct.
    pub(crate) fn flush(&mut self, receiver: impl FnOnce(&[u8])) {
        if !self.frame.is_empty() {
            finish_ip_header(&mut self.frame);
            receiver(&self.frame);
            self.frame.clear();
        }
    }
}

/// Whether this is an unfragmented, unpadded IPv4 packet with a TCP segment, and no flag that needs attention.
fn is_plain(frame: &[u8]) -> bool {
    const IPV4_WITHOUT_OPTIONS: u8 = 0x45;
    const DONT_FRAGMENT: u8 = 0x40;
    if frame.len() < TCP_OPTIONS {
        return false;
    }
    // The pattern starts at the ethertype, 0x0800 for IPv4. The 0 after `fragment` is the fragment offset's low byte.
    let &[0x08, 0x00, version, _, length_high, length_low, _, _, fragment, 0, _, protocol, ..] =
        &frame[IP_HEADER - 2..]
    else {
        return false;
    };
    let packet_bytes = (length_high as usize) << 8 | length_low as usize;
    let headers = headers_bytes(frame);
    version == IPV4_WITHOUT_OPTIONS
        && fragment & !DONT_FRAGMENT == 0
        && protocol == PROTOCOL_TCP
        && IP_HEADER + packet_bytes == frame.len()
        && frame[TCP_FLAGS] & !PSH == ACK
        && headers >= TCP_OPTIONS
        && headers <= frame.len()
}

fn has_correct_checksums(frame: &[u8]) -> bool {
    ip_sum(frame) == u16::MAX && tcp_sum(frame) == u16::MAX
}
