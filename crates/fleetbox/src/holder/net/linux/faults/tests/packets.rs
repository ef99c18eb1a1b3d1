//! Builds the raw frames and packets that the tests write to a tap.

use std::net::Ipv4Addr;

use super::{VNET_HEADER_BYTES, mac};

pub(super) fn ethernet(to: [u8; 6], from: [u8; 6], kind: [u8; 2], payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![0; VNET_HEADER_BYTES];
    frame.extend(to);
    frame.extend(from);
    frame.extend(kind);
    frame.extend(payload);
    frame.resize(frame.len().max(VNET_HEADER_BYTES + 60), 0);
    frame
}

fn sum(bytes: &[u8]) -> u16 {
    let pair = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
    let mut sum: u32 = bytes.chunks(2).map(pair).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

fn ipv4(protocol: u8, from: Ipv4Addr, to: Ipv4Addr, payload: &[u8]) -> Vec<u8> {
    let total = u16::try_from(20 + payload.len()).unwrap().to_be_bytes();
    let mut packet = vec![0x45, 0, total[0], total[1], 0, 0, 0x40, 0, 64, protocol, 0, 0];
    packet.extend(from.octets());
    packet.extend(to.octets());
    let header = sum(&packet).to_be_bytes();
    packet[10..12].copy_from_slice(&header);
    packet.extend(payload);
    packet
}

pub(super) fn udp(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(8 + payload.len()).unwrap();
    // The checksum is left out.
    let datagram: Vec<u8> =
        [from.1, to.1, length, 0].iter().flat_map(|word| word.to_be_bytes()).collect();
    ipv4(17, from.0, to.0, &[datagram.as_slice(), payload].concat())
}

pub(super) fn tcp(
    from: (Ipv4Addr, u16),
    to: (Ipv4Addr, u16),
    numbers: [u32; 2],
    flags: u8,
) -> Vec<u8> {
    let mut segment: Vec<u8> = [from.1, to.1].iter().flat_map(|port| port.to_be_bytes()).collect();
    segment.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    segment.extend([0x50, flags, 0xff, 0xff, 0, 0, 0, 0]);
    let pseudo = [&from.0.octets()[..], &to.0.octets(), &[0, 6, 0, 20], &segment].concat();
    let check = sum(&pseudo).to_be_bytes();
    segment[16..18].copy_from_slice(&check);
    ipv4(6, from.0, to.0, &segment)
}

pub(super) fn arp(operation: u8, mac: [u8; 6], address: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let head = [0, 1, 8, 0, 6, 4, 0, operation];
    [&head[..], &mac, &address.octets(), &[0; 6], &target.octets()].concat()
}

/// A frame with a TCP segment of that many bytes from guest 1 to guest 2, after an empty header.
pub(super) fn segment(payload: usize) -> Vec<u8> {
    let mut frame = vec![0; VNET_HEADER_BYTES];
    frame.extend(mac(2));
    frame.extend(mac(1));
    frame.extend([8, 0]);
    let total = u16::try_from(20 + 20 + payload).unwrap();
    let mut ip = vec![0x45, 0];
    ip.extend(total.to_be_bytes());
    ip.extend([0, 0, 0x40, 0, 64, 6, 0, 0, 10, 213, 77, 10, 10, 213, 77, 11]);
    let sum: u32 = ip.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    let sum = !u16::try_from((sum & 0xffff) + (sum >> 16)).unwrap();
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    frame.extend(ip);
    frame.extend([0x10, 0, 0x20, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 0xff, 0xff, 0, 0, 0, 0]);
    frame.resize(VNET_HEADER_BYTES + 54 + payload, 0x61);
    frame
}
