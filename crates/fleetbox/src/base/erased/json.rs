//! Converts between JSON text and Rust types by way of [`Value`], to reduce compile time.
//!
//! serde generates a type's code again for every serializer or deserializer that it is used with. Going through `Value`
//! means that each type meets only one serializer and one deserializer. As a side effect, fields are written in
//! alphabetical order.
//!
//! Like the rest of `erased`, this is type erasure: the code that parses and prints the text never sees the Rust type,
//! so all types share one copy of it.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Result, Value};

pub(crate) fn from_slice<T: DeserializeOwned>(text: &[u8]) -> Result<T> {
    from_value(&serde_json::from_slice(text)?)
}

pub(crate) fn from_value<T: DeserializeOwned>(value: &Value) -> Result<T> {
    T::deserialize(value)
}

pub(crate) fn to_vec(message: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(&serde_json::to_value(message)?)
}
