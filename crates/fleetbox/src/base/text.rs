//! Owns small text functions that many floors use. It must not depend on what the text means.

pub(crate) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// The last part of a function's path, as a valid name of at most so many bytes.
pub(crate) fn name_part(test: &str, length: usize) -> String {
    let mut name = String::new();
    for c in test.rsplit("::").next().unwrap_or(test).chars() {
        let c = c.to_ascii_lowercase();
        if c.is_ascii_alphanumeric() {
            name.push(c);
        } else if !name.is_empty() && !name.ends_with('-') {
            name.push('-');
        }
    }
    name.truncate(length);
    if name.is_empty() { "test" } else { name.trim_end_matches('-') }.to_owned()
}

/// The known name that is most similar to `name`, if one is similar enough.
pub(crate) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    known
        .map(|k| (strsim::jaro_winkler(k, name), k))
        .filter(|(similarity, _)| *similarity > 0.7)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, nearest)| nearest)
}

/// The text of a file as editors and shells save it: UTF-8, or UTF-16 with a byte order mark. The error is the number of
/// the first line that is neither.
pub(crate) fn decoded(bytes: &[u8]) -> Result<String, usize> {
    let unit = match bytes {
        [0xff, 0xfe, ..] if bytes.len().is_multiple_of(2) => u16::from_le_bytes,
        [0xfe, 0xff, ..] if bytes.len().is_multiple_of(2) => u16::from_be_bytes,
        _ => {
            let line = |at| memchr::memchr_iter(b'\n', &bytes[..at]).count() + 1;
            return str::from_utf8(bytes).map(str::to_owned).map_err(|e| line(e.valid_up_to()));
        }
    };
    let mut text = String::new();
    for c in char::decode_utf16(bytes.as_chunks().0.iter().copied().map(unit)) {
        text.push(c.map_err(|_| text.matches('\n').count() + 1)?);
    }
    Ok(text)
}

/// The text without a byte order mark, and with LF for the line end that its first line has. Any other CR may be data.
pub(crate) fn unix(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}');
    match text.find(['\r', '\n']).map(|at| &text.as_bytes()[at..]) {
        Some([b'\r', b'\n', ..]) => text.replace("\r\n", "\n"),
        Some([b'\r', ..]) => text.replace("\r\n", "\n").replace('\r', "\n"),
        _ => text.to_owned(),
    }
}

/// The text with a byte order mark, other line ends, blank lines, and white space at the ends of its lines.
#[cfg(test)]
pub(crate) fn as_people_save(text: &str) -> Vec<String> {
    let ends = ["\r\n", "\r", "  \n", "\t\n"].map(|end| text.replace('\n', end));
    let marked =
        [format!("\u{feff}{text}"), format!("\u{feff}{}", ends[0]), format!("\n\n{text}\n\n")];
    [&ends[..], &marked].concat()
}
