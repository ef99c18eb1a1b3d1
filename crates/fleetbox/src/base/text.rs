//! Small text functions that several layers share: hexadecimal encoding, names derived from function paths, "did you
//! mean" suggestions, and the encodings and line endings of files that users write.

/// Encodes bytes as lowercase hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Turns the last segment of a function's path into text that is valid in a VM or snapshot name, and at most
/// `bytes_max` long. For example, `db::Survives_reboot` becomes `survives-reboot`.
pub(crate) fn name_part(function_path: &str, bytes_max: usize) -> String {
    let function_name = function_path.rsplit("::").next().unwrap_or(function_path);

    // Keep letters and digits, and replace each run of other characters with one hyphen, except at the start.
    let mut name = String::new();
    for c in function_name.chars() {
        if c.is_ascii_alphanumeric() {
            name.push(c.to_ascii_lowercase());
        } else if !name.is_empty() && !name.ends_with('-') {
            name.push('-');
        }
    }

    name.truncate(bytes_max);
    // The function's name may have no ASCII letter or digit, but a VM's name cannot be empty.
    if name.is_empty() {
        return "test".to_owned();
    }
    name.trim_end_matches('-').to_owned()
}

/// Returns the known name that is most similar to a mistyped `name`, if any is similar enough to suggest.
pub(crate) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    /// On the Jaro-Winkler scale, where 0 means unrelated and 1 means equal.
    const SIMILARITY_THRESHOLD: f64 = 0.7;

    let mut nearest = None;
    let mut best_similarity = 0.0;
    for candidate in known {
        let similarity = strsim::jaro_winkler(candidate, name);
        if similarity > SIMILARITY_THRESHOLD && similarity >= best_similarity {
            nearest = Some(candidate);
            best_similarity = similarity;
        }
    }
    nearest
}

/// Decodes a text file in one of the encodings that editors and shells write: UTF-8, or UTF-16 with a byte order mark.
/// The mark stays in the text, and [`unix`] removes it.
///
/// The error is the number of the first line that cannot be decoded, counted from 1.
pub(crate) fn decoded(bytes: &[u8]) -> Result<String, usize> {
    match bytes {
        [0xff, 0xfe, ..] if bytes.len().is_multiple_of(2) => {
            decode_utf16(bytes, u16::from_le_bytes)
        }
        [0xfe, 0xff, ..] if bytes.len().is_multiple_of(2) => {
            decode_utf16(bytes, u16::from_be_bytes)
        }
        // This includes UTF-16 with an odd length, which fails at line 1 because its mark is not valid UTF-8.
        _ => decode_utf8(bytes),
    }
}

fn decode_utf8(bytes: &[u8]) -> Result<String, usize> {
    match str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(e) => {
            let valid_prefix = &bytes[..e.valid_up_to()];
            Err(memchr::memchr_iter(b'\n', valid_prefix).count() + 1)
        }
    }
}

fn decode_utf16(bytes: &[u8], read_code_unit: fn([u8; 2]) -> u16) -> Result<String, usize> {
    let (byte_pairs, _) = bytes.as_chunks::<2>();
    let code_units = byte_pairs.iter().copied().map(read_code_unit);

    let mut text = String::new();
    for result in char::decode_utf16(code_units) {
        let Ok(c) = result else { return Err(text.matches('\n').count() + 1) };
        text.push(c);
    }
    Ok(text)
}

/// Removes a byte order mark, and converts the line endings to LF.
pub(crate) fn unix(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}');

    // The first line shows which line ending the file uses. A CR that does not fit that convention may be data, so it
    // is kept.
    let Some(first_line_end) = text.find(['\r', '\n']) else { return text.to_owned() };
    match &text.as_bytes()[first_line_end..] {
        [b'\r', b'\n', ..] => text.replace("\r\n", "\n"),
        [b'\r', ..] => text.replace("\r\n", "\n").replace('\r', "\n"),
        _ => text.to_owned(),
    }
}

/// Returns variants of `text` as different editors might save it, for testing parsers: with other line endings,
/// trailing whitespace, a byte order mark, or extra blank lines.
#[cfg(test)]
pub(crate) fn editor_variants(text: &str) -> Vec<String> {
    let with_line_ending = |ending: &str| text.replace('\n', ending);
    vec![
        with_line_ending("\r\n"),
        with_line_ending("\r"),
        with_line_ending("  \n"),
        with_line_ending("\t\n"),
        format!("\u{feff}{text}"),
        format!("\u{feff}{}", with_line_ending("\r\n")),
        format!("\n\n{text}\n\n"),
    ]
}
