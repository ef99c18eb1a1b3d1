//! Decodes the records of `/dev/kmsg` (the kernel's `Documentation/ABI/testing/dev-kmsg`).

/// The kernel's own limit for a record.
const RECORD_BYTES_MAX: usize = 8192;

/// The lines of a record, as `dmesg --raw` prints them. `None` for any other text.
pub(super) fn decode_record(record: &str) -> Option<Vec<String>> {
    let record = &record[..record.floor_char_boundary(RECORD_BYTES_MAX)];
    let (head, escaped) = record.split_once(';')?;
    let mut fields = head.split(',');
    let priority: u32 = fields.next()?.parse().ok()?;
    let time_us: u64 = fields.nth(1)?.parse().ok()?;
    let prefix = format!("<{priority}>[{:5}.{:06}]", time_us / 1_000_000, time_us % 1_000_000);

    let mut pieces = escaped.split('\\');
    let mut message = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.strip_prefix('x')?.split_at_checked(2)?;
        message.push(u8::from_str_radix(digits, 16).ok()?);
        message.extend_from_slice(rest.as_bytes());
    }
    Some(
        String::from_utf8_lossy(&message)
            .split('\n')
            .map(|line| format!("{prefix} {line}"))
            .collect(),
    )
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
