//! Merges and splits TCP segments for the switch, as a kernel bridge does for the gateway.
//!
//! The gateway's TCP stack takes about the same time for each packet, whatever its size, and several times as long in
//! an unoptimized build. So it handles packets of up to 64 KiB, and only this module handles the individual frames.
//! IPv6 is not offloaded, because smoltcp 0.14 drops IPv6 packets above the MTU.
//!
//! The switch passes a guest's frames through `merge` on their way to the gateway, and the gateway's segments through
//! `split` on their way back. This file has the header offsets and checksums that both use.

mod merge;
mod split;
#[cfg(test)]
mod tests;

pub(crate) use self::merge::SegmentMerger;
pub(crate) use self::split::split_segment;
use crate::sys::checksum;

// Offsets in an Ethernet frame with an IPv4 header without options (RFC 791), followed by a TCP header (RFC 9293).
const IP_HEADER: usize = 14;
const IP_LENGTH: usize = 16;
const IP_CHECKSUM: usize = 24;
const IP_ADDRESSES: usize = 26;
const TCP_HEADER: usize = 34;
const TCP_SEQUENCE: usize = 38;
const TCP_ACKNOWLEDGED: usize = 42;
const TCP_HEADER_LENGTH: usize = 46;
const TCP_FLAGS: usize = 47;
const TCP_WINDOW: usize = 48;
const TCP_CHECKSUM: usize = 50;
const TCP_OPTIONS: usize = 54;
/// The end of the longest TCP header.
const HEADERS_BYTES_MAX: usize = TCP_HEADER + 60;

const PROTOCOL_TCP: u8 = 6;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;

/// The offset of the payload.
fn headers_bytes(frame: &[u8]) -> usize {
    TCP_HEADER + (frame[TCP_HEADER_LENGTH] >> 4) as usize * 4
}

fn u32_at(frame: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([frame[at], frame[at + 1], frame[at + 2], frame[at + 3]])
}

fn set_u16(frame: &mut [u8], at: usize, value: u16) {
    frame[at] = (value >> 8) as u8;
    frame[at + 1] = value as u8;
}

/// All ones if the IP header's checksum is correct.
fn ip_sum(frame: &[u8]) -> u16 {
    checksum::sum(&frame[IP_HEADER..TCP_HEADER], 0)
}

/// All ones if the TCP checksum is correct. The addresses of its pseudo-header directly precede the segment.
fn tcp_sum(frame: &[u8]) -> u16 {
    let segment_bytes = frame.len() - TCP_HEADER;
    checksum::sum(&frame[IP_ADDRESSES..], (PROTOCOL_TCP as usize + segment_bytes) as u64)
}

/// Makes the IP header match the length of the frame.
fn finish_ip_header(frame: &mut [u8]) {
    set_u16(frame, IP_LENGTH, (frame.len() - IP_HEADER) as u16);
    set_u16(frame, IP_CHECKSUM, 0);
    set_u16(frame, IP_CHECKSUM, !ip_sum(frame));
}

/// Fuzzes the merger with a series of frames, each prefixed by a length byte. Their checksums are corrected first,
/// which a fuzzer would rarely manage. Each merged frame must contain exactly the payloads that were accepted for it,
/// in order.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(mut data: &[u8]) {
    let mut merger = SegmentMerger::default();
    let mut expected_payload = Vec::new();
    while let Some((length, rest)) = data.split_first() {
        let (frame, rest) = rest.split_at(rest.len().min(usize::from(*length)));
        data = rest;
        let mut frame = frame.to_vec();
        if frame.len() >= TCP_OPTIONS {
            finish_ip_header(&mut frame);
            set_u16(&mut frame, TCP_CHECKSUM, 0);
            let checksum = !tcp_sum(&frame);
            set_u16(&mut frame, TCP_CHECKSUM, checksum);
        }
        if !merger.append(&frame) {
            merger.flush(|merged| assert_eq!(merged[headers_bytes(merged)..], expected_payload));
            expected_payload.clear();
            if !merger.begin(&frame) {
                continue;
            }
        }
        expected_payload.extend_from_slice(&frame[headers_bytes(&frame)..]);
    }
}
