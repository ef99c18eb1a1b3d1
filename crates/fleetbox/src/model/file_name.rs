//! Rejects paths in the fields of records and requests that are used as file names.
//!
//! The owner of a state directory can write anything into its records, and root reads them when fleetbox runs under
//! sudo. If such a field contained `..`, root could be tricked into linking or removing files elsewhere.

use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error};
use serde_json::Value;

use crate::base::error::Result;

/// Deserializes a field that contains file names, for use with `#[serde(deserialize_with = …)]`.
///
/// The field can be a string or a list of strings, and can be optional. An empty string is accepted, and means no file.
pub(crate) fn read<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<T, D::Error> {
    // Going through a JSON value lets one function check all of these field types.
    let value = Value::deserialize(deserializer)?;
    let items = match &value {
        Value::Array(items) => items.as_slice(),
        single => std::slice::from_ref(single),
    };
    for name in items.iter().filter_map(Value::as_str) {
        if name.contains('/') || name == "." || name == ".." {
            return Err(D::Error::custom(format_args!("{name:?} is not a valid file name")));
        }
    }
    serde_json::from_value(value).map_err(D::Error::custom)
}

/// A file name in a request. Deserializing it fails if it is empty or a path.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct SafeFileName(pub String);

impl<'de> Deserialize<'de> for SafeFileName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = read::<D, String>(deserializer)?;
        if name.is_empty() {
            return Err(D::Error::custom("the file name is empty"));
        }
        Ok(Self(name))
    }
}

#[cfg(test)]
mod tests {
    #[derive(Debug, serde::Deserialize)]
    struct Sample {
        #[serde(deserialize_with = "super::read")]
        _layers: Vec<String>,
        #[serde(deserialize_with = "super::read")]
        _parent: Option<String>,
    }

    #[test]
    fn a_path_is_no_name_of_a_file() {
        let read = |layers: &str, parent: &str| {
            let json = format!(r#"{{"_layers": [{layers}], "_parent": {parent}}}"#);
            serde_json::from_str::<Sample>(&json)
        };
        read(r#""layer-1.qcow2", "..x""#, "null").unwrap();
        for word in [r#""../a""#, r#""..""#, r#"".""#, r#""/etc/shadow""#, r#""a/b""#] {
            for bad in [read(word, "null"), read("", word)] {
                assert!(bad.unwrap_err().to_string().contains("is not a valid file name"));
            }
        }
    }
}
