//! Implements the subset of MIME (RFC 2045 and 2046) that user data needs.
//!
//! [`MimeEntity`] parses one level of a message, and is lenient in the same ways as Python's parser, which cloud-init
//! uses. [`message`] writes a flat multipart message.
//!
//! A MIME crate is not used because messages and archives can nest inside each other, and all levels must share one
//! limit. The caller does the recursion and keeps that count.

use data_encoding::{BASE64, BASE64_MIME, HEXUPPER_PERMISSIVE};

use super::UserPart;
use crate::base::error::{Error, Result};

/// The boundary of the messages that fleetbox writes. A fixed one is safe, because a boundary line begins with hyphens,
/// and no line of Base64 does.
const BOUNDARY: &str = "fleetbox";

/// A message, or a part of one.
pub(crate) struct MimeEntity<'a> {
    /// The name and value of each header. Names are in lowercase.
    headers: Vec<(String, String)>,
    body: &'a str,
}

fn invalid(reason: &str) -> Error {
    Error::refused(
        "the user data is not valid MIME",
        "generate it with `cloud-init devel make-mime`",
    )
    .because(reason)
}

impl<'a> MimeEntity<'a> {
    /// Splits `text` into headers and body. The headers end at a blank line, or at the first line that is no header.
    pub(crate) fn of(text: &'a str) -> Self {
        let mut headers: Vec<(String, String)> = Vec::new();
        let mut body = text;
        for line in text.split_inclusive('\n') {
            if line.trim().is_empty() {
                return Self { headers, body: &body[line.len()..] };
            }

            if line.starts_with([' ', '\t'])
                && let Some((_, value)) = headers.last_mut()
            {
                // An indented line continues the previous header.
                value.push_str(line.trim_end());
            } else if let Some((name, value)) = line.split_once(':')
                && name.bytes().all(|b| b.is_ascii_graphic())
            {
                headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
            } else if headers.is_empty() && line.starts_with("From ") {
                // Skip the mailbox separator line that Python can write before the headers.
            } else {
                break;
            }
            body = &body[line.len()..];
        }
        Self { headers, body }
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// Returns a parameter of a header, such as `boundary` in `Content-Type: multipart/mixed; boundary="x"`.
    fn parameter(&self, header: &str, name: &str) -> Option<&str> {
        let mut pairs = self.header(header)?.split(';').filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
        Some(value.trim().trim_matches('"'))
    }

    pub(super) fn content_type(&self) -> String {
        let value = self.header("content-type").and_then(|value| value.split(';').next());
        value.unwrap_or("text/plain").trim().to_ascii_lowercase()
    }

    pub(crate) fn filename(&self) -> Option<&str> {
        self.parameter("content-disposition", "filename")
            .or_else(|| self.parameter("content-type", "name"))
    }

    /// Splits a multipart entity into its parts. Text before the first boundary and after the closing one is ignored.
    pub(crate) fn parts(&self) -> Result<Vec<Self>> {
        let Some(boundary) = self.parameter("content-type", "boundary") else {
            return Err(invalid("it declares no boundary"));
        };
        let boundary = format!("--{boundary}");

        let mut parts = Vec::new();
        let mut part_start: Option<usize> = None;
        let mut line_start = 0;
        for line in self.body.split_inclusive('\n') {
            // `--BOUNDARY` begins a part, and `--BOUNDARY--` closes the message. Both end the current part.
            if let Some(suffix @ ("" | "--")) = line.trim_end().strip_prefix(&boundary) {
                if let Some(start) = part_start.take() {
                    parts.push(Self::of_part(&self.body[start..line_start]));
                }
                if suffix == "--" {
                    break;
                }
                part_start = Some(line_start + line.len());
            }
            line_start += line.len();
        }
        // As in Python, the closing boundary may be missing.
        if let Some(start) = part_start {
            parts.push(Self::of_part(&self.body[start..]));
        }

        if parts.is_empty() {
            return Err(invalid(&format!("no line matches the boundary {boundary:?}")));
        }
        Ok(parts)
    }

    /// Parses the text between two boundary lines. Its last line ending belongs to the boundary, and is removed.
    fn of_part(text: &'a str) -> Self {
        Self::of(text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(text))
    }

    /// Returns the body, with its transfer encoding decoded.
    pub(crate) fn content(&self) -> Result<Vec<u8>> {
        match self.header("content-transfer-encoding").map(str::to_ascii_lowercase).as_deref() {
            None | Some("7bit" | "8bit" | "binary") => Ok(self.body.into()),
            Some("base64") => decode_base64(self.body),
            Some("quoted-printable") => Ok(decode_quoted_printable(self.body)),
            Some(other) => Err(invalid(&format!("the encoding {other:?} is unknown"))),
        }
    }
}

pub(super) fn decode_base64(text: &str) -> Result<Vec<u8>> {
    let digits: String = text.split_ascii_whitespace().collect();
    let not_base64 =
        |e| Error::refused("the content is not valid Base64", "encode it again").source(e);
    BASE64.decode(digits.as_bytes()).map_err(not_base64)
}

fn decode_quoted_printable(text: &str) -> Vec<u8> {
    // `=` is the escape character, so every piece but the first begins with the rest of an escape sequence.
    let mut pieces = text.as_bytes().split(|byte| *byte == b'=');
    let mut bytes = pieces.next().unwrap_or_default().to_vec();
    for piece in pieces {
        if let [b'\n', rest @ ..] | [b'\r', b'\n', rest @ ..] = piece {
            // A soft line break, which is not part of the content.
            bytes.extend_from_slice(rest);
        } else if let Some((digits, rest)) = piece.split_at_checked(2)
            && let Ok(decoded) = HEXUPPER_PERMISSIVE.decode(digits)
        {
            bytes.extend(decoded);
            bytes.extend_from_slice(rest);
        } else {
            // An invalid escape sequence is kept as it is.
            bytes.push(b'=');
            bytes.extend_from_slice(piece);
        }
    }
    bytes
}

/// Writes a multipart message that contains these parts.
pub(crate) fn message<'a>(parts: impl IntoIterator<Item = &'a UserPart>) -> String {
    let headers =
        format!("Content-Type: multipart/mixed; boundary=\"{BOUNDARY}\"\nMIME-Version: 1.0\n");
    let body: String = parts.into_iter().map(encode_part).collect();
    format!("{headers}\n{body}--{BOUNDARY}--\n")
}

/// Writes one part, beginning with its boundary line.
fn encode_part(part: &UserPart) -> String {
    // Every part is encoded in Base64, because cloud-init garbles non-ASCII content otherwise.
    let mut headers = vec![
        "Content-Transfer-Encoding: base64".to_owned(),
        format!("Content-Type: {}", part.content_type),
    ];
    if let Some(name) = &part.filename {
        headers.push(format!("Content-Disposition: attachment; filename=\"{name}\""));
    }
    if let Some(merge) = &part.merge {
        headers.push(format!("Merge-Type: {merge}"));
    }

    // The encoder ends its lines with CRLF, but the rest of this message uses LF.
    let body = BASE64_MIME.encode(&part.content).replace('\r', "");
    format!("--{BOUNDARY}\n{}\n\n{body}", headers.join("\n"))
}
