//! Owns as much of MIME (RFC 2045 and 2046) as user data has: reading one level of a message, and writing a flat one.

use data_encoding::{BASE64, BASE64_MIME, HEXUPPER_PERMISSIVE};

use super::UserPart;
use crate::base::error::{Error, Result};

/// No line of Base64 begins with a hyphen.
const BOUNDARY: &str = "fleetbox";

/// A message, or a part of one.
pub(crate) struct MimeEntity<'a> {
    /// The names are in lowercase.
    headers: Vec<(String, String)>,
    body: &'a str,
}

fn invalid(why: &str) -> Error {
    Error::refused(
        "the user data is not valid MIME",
        "generate it with `cloud-init devel make-mime`",
    )
    .because(why)
}

impl<'a> MimeEntity<'a> {
    pub(crate) fn of(mut body: &'a str) -> Self {
        let mut headers: Vec<(String, String)> = Vec::new();
        for line in body.split_inclusive('\n') {
            let header =
                line.split_once(':').filter(|(name, _)| name.bytes().all(|b| b.is_ascii_graphic()));
            match (header, headers.last_mut()) {
                _ if line.trim().is_empty() => return Self { headers, body: &body[line.len()..] },
                (_, Some((_, value))) if line.starts_with([' ', '\t']) => {
                    value.push_str(line.trim_end());
                }
                (Some((name, value)), _) => {
                    headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
                }
                // Python writes this line of a mailbox.
                (_, None) if line.starts_with("From ") => {}
                _ => break,
            }
            body = &body[line.len()..];
        }
        Self { headers, body }
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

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

    /// The parts of a multipart entity. As in Python, the closing boundary may be missing.
    pub(crate) fn parts(&self) -> Result<Vec<Self>> {
        let boundary = self.parameter("content-type", "boundary");
        let boundary = format!("--{}", boundary.ok_or_else(|| invalid("it declares no boundary"))?);
        let (mut parts, mut begin, mut at) = (Vec::new(), None, 0);
        for line in self.body.split_inclusive('\n') {
            if let Some(rest @ ("" | "--")) = line.trim_end().strip_prefix(&boundary) {
                parts.extend(begin.take().map(|begin| &self.body[begin..at]));
                if rest == "--" {
                    break;
                }
                begin = Some(at + line.len());
            }
            at += line.len();
        }
        parts.extend(begin.map(|begin| &self.body[begin..]));
        if parts.is_empty() {
            return Err(invalid(&format!("no line matches the boundary {boundary:?}")));
        }
        // The line end before a boundary belongs to the boundary.
        let cut =
            |part: &'a str| part.strip_suffix("\r\n").or(part.strip_suffix('\n')).unwrap_or(part);
        Ok(parts.into_iter().map(cut).map(Self::of).collect())
    }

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
    let packed: String = text.split_ascii_whitespace().collect();
    let wrong = |e| Error::refused("the content is not valid Base64", "encode it again").source(e);
    BASE64.decode(packed.as_bytes()).map_err(wrong)
}

fn decode_quoted_printable(text: &str) -> Vec<u8> {
    let mut pieces = text.as_bytes().split(|byte| *byte == b'=');
    let mut bytes = pieces.next().unwrap_or_default().to_vec();
    for piece in pieces {
        let byte = piece.get(..2).and_then(|digits| HEXUPPER_PERMISSIVE.decode(digits).ok());
        match (piece, byte) {
            ([b'\n', rest @ ..] | [b'\r', b'\n', rest @ ..], _) => bytes.extend(rest),
            (_, Some(byte)) => bytes.extend(byte.iter().chain(&piece[2..])),
            _ => bytes.extend(b"=".iter().chain(piece)),
        }
    }
    bytes
}

/// The message with these parts. They are in Base64, because cloud-init garbles other parts that are not ASCII.
pub(crate) fn message<'a>(parts: impl IntoIterator<Item = &'a UserPart>) -> String {
    let mut text =
        format!("Content-Type: multipart/mixed; boundary=\"{BOUNDARY}\"\nMIME-Version: 1.0\n\n");
    for UserPart { content_type, filename, merge, content, .. } in parts {
        text.extend([
            "--",
            BOUNDARY,
            "\nContent-Transfer-Encoding: base64\nContent-Type: ",
            content_type,
            "\n",
        ]);
        text.extend(
            filename
                .iter()
                .map(|name| format!("Content-Disposition: attachment; filename=\"{name}\"\n")),
        );
        text.extend(merge.iter().map(|merge| format!("Merge-Type: {merge}\n")));
        text.extend(["\n", &BASE64_MIME.encode(content).replace('\r', "")]);
    }
    text + "--" + BOUNDARY + "--\n"
}
