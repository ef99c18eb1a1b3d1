//! Splits a large TCP segment from the gateway into frames that fit the link's MTU.

use super::{
    FIN, HEADERS_BYTES_MAX, PSH, TCP_CHECKSUM, TCP_FLAGS, TCP_SEQUENCE, finish_ip_header,
    headers_bytes, set_u16, tcp_sum, u32_at,
};

/// Calls `send` with each frame in order, with at most `segment_bytes` of payload in each. This overwrites `frame`.
pub(crate) fn split_segment(frame: &mut [u8], segment_bytes: usize, mut send: impl FnMut(&[u8])) {
    let headers = headers_bytes(frame);
    let payload_bytes = frame.len() - headers;
    let first_sequence = u32_at(frame, TCP_SEQUENCE);
    let mut template = [0; HEADERS_BYTES_MAX];
    let template = &mut template[..headers];
    template.copy_from_slice(&frame[..headers]);
    set_u16(template, TCP_CHECKSUM, 0);

    let mut sent_bytes = 0;
    loop {
        let is_last = payload_bytes - sent_bytes <= segment_bytes;
        let end = if is_last { payload_bytes } else { sent_bytes + segment_bytes };
        // Write the headers just before this part's payload, over bytes that were already sent, so that the payload is
        // never copied.
        let part = &mut frame[sent_bytes..headers + end];
        part[..headers].copy_from_slice(template);
        let sequence = first_sequence.wrapping_add(sent_bytes as u32);
        set_u16(part, TCP_SEQUENCE, (sequence >> 16) as u16);
        set_u16(part, TCP_SEQUENCE + 2, sequence as u16);
        if !is_last {
            // These flags refer to the end of the data, so only the last part keeps them.
            part[TCP_FLAGS] &= !(FIN | PSH);
        }
        finish_ip_header(part);
        set_u16(part, TCP_CHECKSUM, !tcp_sum(part));
        send(part);
        if is_last {
            return;
        }
        sent_bytes = end;
    }
}
