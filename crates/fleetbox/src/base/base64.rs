//! Serializes a byte field as a base64 string, instead of serde's default array of numbers. Use this module with
//! `#[serde(with = …)]`.

use data_encoding::BASE64;
use serde::{Deserialize, Deserializer, Serializer};

use crate::base::error::Result;

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64.encode(bytes))
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let encoded = String::deserialize(deserializer)?;
    BASE64.decode(encoded.as_bytes()).map_err(serde::de::Error::custom)
}
