//! Converts between JSON text and Rust types by way of [`Value`], to reduce compile time.
//!
//! serde generates a type's code again for every serializer or deserializer that it is used with. Going through `Value`
//! means that each type needs only one of each. As a side effect, fields are written in alphabetical order.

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
