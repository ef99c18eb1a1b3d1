//! Frames and parses the messages of two protocols: the one between a CLI command and the keeper (the background
//! process that keeps an SSH connection open), and the one between a caller and `fleetbox serve`.
//!
//! A stream is a sequence of *parts*. Each part consists of one byte for its kind, four big-endian bytes for its
//! length, and then JSON or raw data. The two protocols define the kinds, and do the I/O.

use bytes::{BufMut, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{Error, ErrorKind, Result};
use super::untrusted::console::harmless;
use crate::base::erased::json;

pub(crate) const HEAD_BYTES: usize = 5;
pub(crate) const PART_BYTES_MAX: usize = 16 << 20;

/// The header of a part. `length` does not include the header.
pub(crate) struct PartHead {
    pub kind: u8,
    pub length: usize,
}

impl PartHead {
    pub(crate) fn decode([kind, length @ ..]: [u8; HEAD_BYTES]) -> Result<Self> {
        let length = u32::from_be_bytes(length) as usize;
        check_length(length)?;
        Ok(Self { kind, length })
    }
}

/// Appends a whole part to `out`.
pub(crate) fn encode(kind: u8, content: &[u8], out: &mut BytesMut) -> Result<()> {
    check_length(content.len())?;
    out.reserve(HEAD_BYTES + content.len());
    out.put_u8(kind);
    out.put_u32(content.len() as u32);
    out.put_slice(content);
    Ok(())
}

fn check_length(length: usize) -> Result<()> {
    if length <= PART_BYTES_MAX {
        return Ok(());
    }
    Err(garbled(format!("a frame has {length} bytes, but the maximum is {PART_BYTES_MAX}")))
}

pub(crate) fn to_json(message: &impl Serialize) -> Result<Vec<u8>> {
    Ok(json::to_vec(message).map_err(std::io::Error::from)?)
}

pub(crate) fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T> {
    json::from_slice(text).map_err(|e| malformed(&e))
}

/// Parses a request, and rejects unknown fields at any depth, so that no option is silently ignored.
pub(crate) fn parse_request<T: Serialize + DeserializeOwned>(text: &[u8]) -> Result<T> {
    let sent: Value = parse(text)?;
    let request = T::deserialize(&sent).map_err(|e| malformed(&e))?;

    // serde's `deny_unknown_fields` would have to be on every nested type, and does not work with `flatten`. So
    // serialize the request again instead: any field that does not come back was ignored.
    let understood = serde_json::to_value(&request).map_err(|e| malformed(&e))?;
    match find_ignored_field(&sent, &understood) {
        Some(field) => Err(garbled(format!("the request has the unknown field `{field:.100}`"))),
        None => Ok(request),
    }
}

/// Returns the name of a field, at any depth, that is in `sent` but not in `understood`.
fn find_ignored_field<'a>(sent: &'a Value, understood: &Value) -> Option<&'a str> {
    match sent {
        Value::Object(fields) => {
            fields.iter().find_map(|(name, value)| match understood.get(name) {
                Some(kept) => find_ignored_field(value, kept),
                None => Some(name.as_str()),
            })
        }
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(index, item)| find_ignored_field(item, &understood[index])),
        _ => None,
    }
}

/// Parses a reply from an untrusted peer. Any of its strings may reach a terminal, so control characters are escaped.
pub(crate) fn parse_reply<T: DeserializeOwned>(text: &[u8]) -> Result<T> {
    let mut value = parse(text)?;
    escape_controls(&mut value);
    json::from_value(&value).map_err(|e| malformed(&e))
}

fn escape_controls(value: &mut Value) {
    /// Fields that are never printed, and whose values must stay intact. The caller sends the first two back when it
    /// starts a fork, and the last is base64.
    const VERBATIM: [&str; 3] = ["user_data", "ca_certificates", "bytes"];
    match value {
        Value::String(text) => *text = harmless(text.as_bytes()),
        Value::Array(items) => items.iter_mut().for_each(escape_controls),
        Value::Object(fields) => {
            for (name, value) in fields {
                if !VERBATIM.contains(&name.as_str()) {
                    escape_controls(value);
                }
            }
        }
        _ => {}
    }
}

fn malformed(error: &serde_json::Error) -> Error {
    // serde's error may quote the whole message, so truncate it.
    garbled("cannot parse a message").because(&format!("{:.300}", error.to_string()))
}

/// The error for a peer that does not follow the protocol.
pub(crate) fn garbled(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::ProtocolMismatch, message).hint(
        "use the same build of fleetbox on both sides, and make sure that nothing else writes to the stream",
    )
}
