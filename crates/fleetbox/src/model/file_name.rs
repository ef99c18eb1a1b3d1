//! Owns the check that a word of a record can be the name of a file. It must not know the records.
//!
//! Whoever owns the state directory can write anything into a record, and root works there under sudo. With a `..` in such a
//! word, root would link or remove files elsewhere.

use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error};
use serde_json::Value;

use crate::base::error::Result;

/// Reads a field whose words become names of files, for `#[serde(deserialize_with = …)]`: one word or a list, which may
/// be absent. An empty word stands for no file.
pub(crate) fn read<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<T, D::Error> {
    let value = Value::deserialize(from)?;
    let words = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
    let is_path = |word: &&str| word.contains('/') || [".", ".."].contains(word);
    match words.iter().filter_map(Value::as_str).find(is_path) {
        Some(word) => Err(D::Error::custom(format_args!("{word:?} is not a valid file name"))),
        None => serde_json::from_value(value).map_err(D::Error::custom),
    }
}

/// Such a word in a request. It is not empty.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct FileWord(pub String);

impl<'de> Deserialize<'de> for FileWord {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let word = Some(read::<D, String>(from)?).filter(|word| !word.is_empty());
        word.map(Self).ok_or_else(|| D::Error::custom("the file name is empty"))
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
