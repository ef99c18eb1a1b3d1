//! Owns bytes in JSON, for `#[serde(with = …)]`.

use data_encoding::BASE64;
use serde::{Deserialize, Deserializer, Serializer};

use crate::base::error::Result;

pub(crate) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&BASE64.encode(bytes))
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(from)?.as_bytes()).map_err(serde::de::Error::custom)
}
