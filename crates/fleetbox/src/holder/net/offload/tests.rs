//! Tests merging and splitting against frames that smoltcp builds.

use std::net::Ipv4Addr;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, IpRepr, Ipv4Packet, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber};

use super::*;

/// The sequence numbers wrap around soon after this.
const FIRST: i32 = -1500;

fn segment(offset: usize, payload: &[u8]) -> TcpRepr<'_> {
    TcpRepr {
        src_port: 1000,
        dst_port: 80,
        control: TcpControl::None,
        seq_number: TcpSeqNumber(FIRST) + offset,
        ack_number: Some(TcpSeqNumber(7)),
        window_len: 512,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload,
    }
}

fn frame(segment: &TcpRepr<'_>) -> Vec<u8> {
    let from = Ipv4Addr::new(10, 0, 2, 15).into();
    let to = Ipv4Addr::new(10, 0, 2, 2).into();
    let checksums = ChecksumCapabilities::default();
    let ip = IpRepr::new(from, to, IpProtocol::Tcp, segment.buffer_len(), 64);
    let mut frame = vec![0; IP_HEADER + ip.buffer_len()];
    frame[12] = 0x08;
    ip.emit(&mut frame[IP_HEADER..], &checksums);
    segment.emit(&mut TcpPacket::new_unchecked(&mut frame[TCP_HEADER..]), &from, &to, &checksums);
    frame
}

fn payload(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

fn merged_payload(merger: &mut SegmentMerger) -> Vec<u8> {
    let mut payload = Vec::new();
    merger.flush(|frame| {
        let ip = Ipv4Packet::new_checked(&frame[IP_HEADER..]).unwrap();
        assert!(ip.verify_checksum());
        let tcp = TcpPacket::new_checked(ip.payload()).unwrap();
        assert_eq!(tcp.seq_number(), TcpSeqNumber(FIRST));
        payload = tcp.payload().to_vec();
    });
    payload
}

#[test]
fn split_frames_are_those_that_the_stack_would_have_sent() {
    let payload = payload(3001);
    for control in [TcpControl::None, TcpControl::Psh, TcpControl::Fin] {
        for segment_bytes in [7, 1000, 1460, 3001, 9000] {
            let mut parts = Vec::new();
            let mut large = frame(&TcpRepr { control, ..segment(0, &payload) });
            split_segment(&mut large, segment_bytes, |part| parts.push(part.to_vec()));

            let chunks = payload.chunks(segment_bytes).enumerate();
            let mut expected: Vec<_> =
                chunks.map(|(number, chunk)| segment(number * segment_bytes, chunk)).collect();
            expected.last_mut().unwrap().control = control;
            assert_eq!(parts, expected.iter().map(frame).collect::<Vec<_>>());
        }
    }
}

#[test]
fn consecutive_segments_merge_up_to_the_largest_packet() {
    let payload = payload(70_000);
    let mut merger = SegmentMerger::default();
    assert!(merger.begin(&frame(&segment(0, &payload[..1000]))));
    let mut merged_bytes = 1000;
    while merger.append(&frame(&segment(merged_bytes, &payload[merged_bytes..][..1000]))) {
        merged_bytes += 1000;
    }
    assert_eq!(merged_payload(&mut merger), payload[..65_000]);
    assert!(merged_payload(&mut merger).is_empty());
}

#[test]
fn a_segment_that_says_anything_else_is_not_merged() {
    let next = segment(3, b"def");
    let mut foreign_sender = frame(&next);
    foreign_sender[6] = 2;
    let others = [
        frame(&segment(4, b"efg")),
        frame(&segment(0, b"abc")),
        frame(&segment(3, b"")),
        frame(&TcpRepr { src_port: 1001, ..next }),
        frame(&TcpRepr { window_len: 0, ..next }),
        frame(&TcpRepr { ack_number: Some(TcpSeqNumber(8)), ..next }),
        frame(&TcpRepr { control: TcpControl::Fin, ..next }),
        frame(&TcpRepr { control: TcpControl::Rst, ..next }),
        frame(&TcpRepr { sack_ranges: [Some((1, 2)), None, None], ..next }),
        [frame(&next), vec![0; 4]].concat(),
        foreign_sender,
    ];
    let mut merger = SegmentMerger::default();
    assert!(merger.begin(&frame(&segment(0, b"abc"))));
    for (number, other) in others.iter().enumerate() {
        assert!(!merger.append(other), "frame {number}");
    }
    assert!(merger.append(&frame(&next)));
    assert_eq!(merged_payload(&mut merger), b"abcdef");
}

#[test]
fn an_acknowledgement_replaces_an_earlier_one_but_not_its_duplicate() {
    let ack =
        |number| frame(&TcpRepr { ack_number: Some(TcpSeqNumber(number)), ..segment(0, b"") });
    let mut merger = SegmentMerger::default();
    assert!(merger.begin(&ack(-10)));
    assert!(merger.append(&ack(10)));
    assert!(!merger.append(&ack(10)));
    assert!(!merger.append(&ack(9)));
    let mut merged = Vec::new();
    merger.flush(|frame| merged = frame.to_vec());
    assert_eq!(merged, ack(10));
}

#[test]
fn a_damaged_or_truncated_frame_is_not_merged() {
    let first = frame(&segment(0, b"abc"));
    let next = frame(&segment(3, b"def"));
    let mut merger = SegmentMerger::default();
    for at in IP_HEADER..next.len() {
        for bit in 0..8 {
            let mut damaged = next.clone();
            damaged[at] ^= 1 << bit;
            assert!(!merger.begin(&damaged), "byte {at}");
            assert!(merger.begin(&first));
            assert!(!merger.append(&damaged), "byte {at}");
        }
        assert!(!merger.append(&next[..at]));
    }
}
