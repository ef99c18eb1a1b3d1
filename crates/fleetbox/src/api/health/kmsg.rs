//! Converts the records of `/dev/kmsg` to ordinary log lines. The health check reads that device because it still has
//! the messages that `dmesg --clear` hides.
//!
//! A record has the form `PRIORITY,SEQUENCE,MICROSECONDS,FLAGS;MESSAGE`. In the message, backslashes, newlines and
//! other unprintable bytes are written as `\xNN` (see the kernel's `Documentation/ABI/testing/dev-kmsg`).

/// The kernel's own limit for a record.
const RECORD_BYTES_MAX: usize = 8192;
const MICROS_PER_SECOND: u64 = 1_000_000;

/// Returns the lines of a record as `dmesg --raw` would print them, or `None` if the text is not such a record.
pub(super) fn decode_record(record: &str) -> Option<Vec<String>> {
    let record = &record[..record.floor_char_boundary(RECORD_BYTES_MAX)];
    let (header, escaped_message) = record.split_once(';')?;
    let mut fields = header.split(',');
    let priority: u32 = fields.next()?.parse().ok()?;
    // This skips the sequence number.
    let time_us: u64 = fields.nth(1)?.parse().ok()?;
    let seconds = time_us / MICROS_PER_SECOND;
    let micros = time_us % MICROS_PER_SECOND;
    let prefix = format!("<{priority}>[{seconds:5}.{micros:06}]");

    // One record can contain several lines, and each gets the prefix.
    let bytes = unescape(escaped_message)?;
    let message = String::from_utf8_lossy(&bytes);
    Some(message.split('\n').map(|line| format!("{prefix} {line}")).collect())
}

/// Replaces each `\xNN` with its byte. Returns `None` for any other use of a backslash.
fn unescape(escaped: &str) -> Option<Vec<u8>> {
    let mut pieces = escaped.split('\\');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.strip_prefix('x')?.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_becomes_the_lines_of_the_console() {
        let decoded = decode_record(r"3,17,2000005,-,caller=T1;a; \xc3\xa4\x0a\x5cb").unwrap();
        assert_eq!(decoded, ["<3>[    2.000005] a; \u{e4}", r"<3>[    2.000005] \b"]);
        assert_eq!(decode_record("<3>[ 1.0] a, b, 3; c"), None);
    }
}
