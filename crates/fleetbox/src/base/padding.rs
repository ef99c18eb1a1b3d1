//! Grows byte buffers quickly in a debug build, where `Vec::resize` adds one byte at a time.

/// Appends copies of `byte` until the buffer has at least that length.
pub(crate) fn pad_to(buffer: &mut Vec<u8>, length: usize, byte: u8) {
    buffer.extend_from_slice(&vec![byte; length.saturating_sub(buffer.len())]);
}
