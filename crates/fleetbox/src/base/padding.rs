//! Grows byte buffers quickly in a debug build, where `Vec::resize` adds one byte at a time.

/// Appends copies of `byte` until the buffer is at least `length` bytes long.
pub(crate) fn pad_to(buffer: &mut Vec<u8>, length: usize, byte: u8) {
    let missing_bytes = length.saturating_sub(buffer.len());
    buffer.extend_from_slice(&vec![byte; missing_bytes]);
}
