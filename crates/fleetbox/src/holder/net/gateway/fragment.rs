//! IP fragmentation of packets to guests, and reassembly of packets from guests (RFC 791; RFC 8200, 4.5).
//!
//! Fragments are untrusted, so reassembly rejects inconsistent offsets and limits the memory that each guest can use.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, IpRepr, Ipv4Packet};

use super::segment::IpPayload;

/// How long to wait for a packet's remaining fragments (RFC 791 and RFC 8200 allow 15 and 60 seconds).
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How many packets of one guest may be incomplete. Each takes at most 64 KiB.
const PACKETS_MAX: usize = 16;
const PACKET_BYTES_MAX: usize = 65_535;
/// The size of the IPv6 fragment header: next header (1), reserved (1), offset and flags (2), identification (4).
pub(super) const HEADER6_BYTES: usize = 8;

/// The fragmentation fields of an IP packet. `offset` is in bytes, and `more` is set on all but the last fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fragment {
    pub id: u32,
    pub offset: usize,
    pub more: bool,
}

/// Identifies the packet that a fragment belongs to. The switch port keeps guests out of each other's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ReassemblyKey {
    port: u32,
    from: IpAddr,
    to: IpAddr,
    protocol: u8,
    id: u32,
}

#[derive(Debug)]
struct PartialPacket {
    bytes: Vec<u8>,
    /// The offset and length of each fragment received so far. They never overlap.
    parts: BTreeMap<usize, usize>,
    /// The length of the whole payload, known once the final fragment has arrived.
    length: Option<usize>,
    expires_at: Duration,
}

/// The packets that are being reassembled.
#[derive(Debug, Default)]
pub(super) struct Fragments(HashMap<ReassemblyKey, PartialPacket>);

impl Fragments {
    /// Adds a fragment. Returns the whole payload if this fragment completes it.
    pub(super) fn join(
        &mut self,
        now: Duration,
        port: u32,
        ip_payload: &IpPayload<'_>,
        part: Fragment,
    ) -> Option<Vec<u8>> {
        let IpPayload { from, to, protocol, payload, .. } = *ip_payload;
        let whole = ReassemblyKey { port, from, to, protocol: protocol.into(), id: part.id };
        let end = part.offset + payload.len();
        // Offsets are multiples of 8, so every fragment but the last must end on one.
        if payload.is_empty() || end > PACKET_BYTES_MAX || (part.more && !end.is_multiple_of(8)) {
            return None;
        }
        self.0.retain(|_, incomplete| incomplete.expires_at > now);
        let same_port = self.0.iter().filter(|(whole, _)| whole.port == port);
        // Evict the oldest packet rather than reject the new one. On a lossy link, packets that never complete would
        // otherwise block all others.
        if !self.0.contains_key(&whole)
            && same_port.clone().count() >= PACKETS_MAX
            && let Some((&oldest, _)) =
                same_port.min_by_key(|(_, incomplete)| incomplete.expires_at)
        {
            self.0.remove(&oldest);
        }
        let expires_at = now + REASSEMBLY_TIMEOUT;
        let new = || PartialPacket {
            bytes: Vec::new(),
            parts: BTreeMap::new(),
            length: None,
            expires_at,
        };
        let partial = self.0.entry(whole).or_insert_with(new);
        // Stored fragments are disjoint, so if any overlaps this one, the last that starts before `end` does.
        let previous = partial.parts.range(..end).next_back();
        let overlaps = previous.is_some_and(|(at, length)| at + length > part.offset);
        // A final fragment must not end before data that has already arrived. Once one has fixed the length, there can
        // be no second one, and no data beyond it.
        let ends_early = !part.more && partial.bytes.len() > end;
        let contradicts_length = partial.length.is_some_and(|length| !part.more || end > length);
        if overlaps || ends_early || contradicts_length {
            // Overlaps let an attacker show different data to different readers (RFC 5722).
            return None;
        }
        if partial.bytes.len() < end {
            partial.bytes.resize(end, 0);
        }
        partial.bytes[part.offset..end].copy_from_slice(payload);
        partial.parts.insert(part.offset, payload.len());
        if !part.more {
            partial.length = Some(end);
        }
        // No fragment overlaps another or lies past the end, so a matching sum means that there are no holes.
        let is_whole = partial.length == Some(partial.parts.values().sum());
        if !is_whole {
            return None;
        }
        self.0.remove(&whole).map(|partial| partial.bytes)
    }
}

/// Splits a payload into IP fragments of at most `mtu` bytes, and passes each to `send`.
pub(super) fn split(ip: &IpRepr, payload: &[u8], mtu: usize, mut send: impl FnMut(&[u8])) {
    let id: u16 = crate::sys::random::bytes().map_or(0, u16::from_ne_bytes);
    let protocol = ip.next_header();
    let checksums = ChecksumCapabilities::default();
    let (is_ipv6, extension_bytes) = match ip {
        IpRepr::Ipv4(_) => (false, 0),
        IpRepr::Ipv6(_) => (true, HEADER6_BYTES),
    };
    // Round down, because the header stores offsets in units of 8 bytes.
    let chunk_bytes = (mtu - ip.header_len() - extension_bytes) & !7;
    for (number, part) in payload.chunks(chunk_bytes).enumerate() {
        let offset = number * chunk_bytes;
        let more = offset + chunk_bytes < payload.len();
        let mut fragment_ip = ip.clone();
        fragment_ip.set_payload_len(extension_bytes + part.len());
        if let IpRepr::Ipv6(six) = &mut fragment_ip {
            six.next_header = IpProtocol::Ipv6Frag;
        }
        let mut packet = vec![0; fragment_ip.buffer_len()];
        fragment_ip.emit(&mut packet[..], &checksums);
        let ip_bytes = fragment_ip.header_len();
        if is_ipv6 {
            packet[ip_bytes] = protocol.into();
            // The upper 13 bits hold `offset / 8`, so the byte offset needs no shift.
            let offset_and_flag = (offset | usize::from(more)) as u16;
            packet[ip_bytes + 2..ip_bytes + 4].copy_from_slice(&offset_and_flag.to_be_bytes());
            packet[ip_bytes + 6..ip_bytes + 8].copy_from_slice(&id.to_be_bytes());
        } else {
            let mut packet = Ipv4Packet::new_unchecked(&mut packet[..]);
            packet.set_ident(id);
            packet.set_dont_frag(false);
            packet.set_more_frags(more);
            packet.set_frag_offset(offset as u16);
            packet.fill_checksum();
        }
        packet[ip_bytes + extension_bytes..].copy_from_slice(part);
        send(&packet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(from: &str, to: &str, payload: &[u8]) -> Vec<Vec<u8>> {
        let [from, to] = [from, to].map(|text| text.parse::<IpAddr>().unwrap().into());
        let ip = IpRepr::new(from, to, IpProtocol::Udp, payload.len(), 64);
        let mut parts = Vec::new();
        split(&ip, payload, 1500, |part| parts.push(part.to_vec()));
        assert!(parts.iter().all(|part| part.len() <= 1500));
        parts
    }

    fn join(parts: &[Vec<u8>]) -> Option<Vec<u8>> {
        let mut fragments = Fragments::default();
        let mut whole = None;
        for part in parts {
            let ip_payload = IpPayload::parse(part).unwrap();
            let joined = fragments.join(Duration::ZERO, 1, &ip_payload, ip_payload.part.unwrap());
            whole = whole.or(joined);
        }
        whole
    }

    #[test]
    fn what_was_split_is_joined_in_any_order_and_never_with_holes() {
        let payload: Vec<u8> = (0..9000u32).map(|n| n as u8 ^ (n >> 8) as u8).collect();
        for (from, to) in [("192.0.2.1", "10.213.77.10"), ("2001:db8::1", "fdc5:2eca:8db9::10")] {
            let mut parts = parts(from, to, &payload);
            assert_eq!(parts.len(), 7);
            assert_eq!(join(&parts).as_ref(), Some(&payload));
            parts.reverse();
            assert_eq!(join(&parts).as_ref(), Some(&payload));
            parts.swap(0, 3);
            assert_eq!(join(&parts).as_ref(), Some(&payload));
            assert_eq!(join(&parts[1..]), None);
            let again = [parts[2].clone(), parts[2].clone()];
            assert_eq!(join(&again), None);
        }
    }

    #[test]
    fn a_flood_of_parts_is_bounded_and_forgotten() {
        let mut fragments = Fragments::default();
        let first_fragment = |id: u32| Fragment { id, offset: 0, more: true };
        let part = IpPayload {
            from: "10.213.77.10".parse().unwrap(),
            to: "192.0.2.1".parse().unwrap(),
            protocol: IpProtocol::Udp,
            part: None,
            payload: &[0; 8],
        };
        for id in 0..1000 {
            assert_eq!(fragments.join(Duration::ZERO, 1, &part, first_fragment(id)), None);
        }
        assert_eq!(fragments.0.len(), PACKETS_MAX);
        let mut join = |id, offset, more| {
            fragments.join(Duration::ZERO, 1, &part, Fragment { id, offset, more })
        };
        assert_eq!((join(2000, 0, true), join(2000, 8, false)), (None, Some(vec![0; 16])));
        // The lengths add up to the total that the final fragment implies, but the first fragment is missing.
        assert_eq!((join(3000, 16, true), join(3000, 8, false)), (None, None));
        fragments.join(REASSEMBLY_TIMEOUT, 1, &part, first_fragment(5000));
        assert_eq!(fragments.0.len(), 1);
    }
}
