//! Owns the one way to read a record: its format's number first and alone, then the rest. It must not know the records.
//!
//! An older record is upgraded in memory. Reading never writes, so a kill, a second command or a full disk cannot harm it.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::optional;
use crate::base::error::{Error, ErrorKind, Result};

/// How many fields are examined that a record has and its type does not write. Records that fleetbox wrote have none.
const PROBED_FIELDS_MAX: usize = 64;

/// A kind of record, with the formats from 1 to `newest`.
pub(crate) struct Format {
    /// The field that has the number.
    pub field: &'static str,
    pub newest: u32,
    /// The kind of the error if a record cannot be read.
    pub kind: ErrorKind,
    /// Gives a record of the format with that number the newest form.
    pub upgrade: fn(u32, &mut Value),
}

impl Format {
    /// The record in the file, or `None` if there is no file. `removal` is the command that gives up what it describes.
    pub(crate) fn read<T: Serialize + DeserializeOwned>(
        &self,
        path: &Path,
        removal: &str,
    ) -> Result<Option<T>> {
        optional::read(path)?.map(|bytes| self.parse(&bytes, path, removal)).transpose()
    }

    /// Like [`Format::read`], for a kind of record whose format 1 was released without a number.
    pub(crate) fn read_unnumbered<T: Serialize + DeserializeOwned>(
        &self,
        path: &Path,
        removal: &str,
    ) -> Result<Option<T>> {
        let Some(bytes) = optional::read(path)? else { return Ok(None) };
        let mut value =
            serde_json::from_slice(&bytes).map_err(|e| self.damaged(path, removal).source(e))?;
        fill(&mut value, &json!({ self.field: 1 }));
        self.parse_value(value, path, removal).map(Some)
    }

    pub(crate) fn parse<T: Serialize + DeserializeOwned>(
        &self,
        bytes: &[u8],
        path: &Path,
        removal: &str,
    ) -> Result<T> {
        let value =
            serde_json::from_slice(bytes).map_err(|e| self.damaged(path, removal).source(e))?;
        self.parse_value(value, path, removal)
    }

    pub(crate) fn parse_value<T: Serialize + DeserializeOwned>(
        &self,
        mut value: Value,
        path: &Path,
        removal: &str,
    ) -> Result<T> {
        let (error, damaged) =
            (|what: &str| self.error(path, what), || self.damaged(path, removal));
        let number = value[self.field].as_u64().filter(|number| *number > 0);
        let number = number.ok_or_else(|| damaged().because("it has no format number"))?;
        let Some(number) = u32::try_from(number).ok().filter(|number| *number <= self.newest)
        else {
            return Err(error("was written by a newer release of fleetbox")
                .because(&format!(
                    "it uses format {number}, but this release only reads formats up to {}",
                    self.newest
                ))
                .hint("update fleetbox"));
        };
        (self.upgrade)(number, &mut value);
        let record = T::deserialize(&value).map_err(|e| damaged().source(e))?;
        match find_unknown_field(&value, &record) {
            None => Ok(record),
            Some(field) => Err(error(&format!("contains the unknown field {}", &field[1..]))
                .hint("use the build of fleetbox that wrote it, or remove the field")),
        }
    }

    fn error(&self, path: &Path, what: &str) -> Error {
        Error::new(self.kind, format!("the record {} {what}", path.display()))
    }

    fn damaged(&self, path: &Path, removal: &str) -> Error {
        let hint = format!("restore the file from a backup, or discard it with `{removal}`");
        self.error(path, "is damaged").hint(hint)
    }
}

/// Gives an object those fields of `defaults` that it lacks.
pub(crate) fn fill(object: &mut Value, defaults: &Value) {
    let Some(object) = object.as_object_mut() else { return };
    for (field, value) in defaults.as_object().into_iter().flatten() {
        object.entry(field).or_insert_with(|| value.clone());
    }
}

/// The elements of an object's list.
pub(crate) fn array_items<'a>(
    object: &'a mut Value,
    list: &str,
) -> impl Iterator<Item = &'a mut Value> {
    object.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten()
}

/// The JSON pointer of a field that the type ignores, and that would be lost when the record is written again. serde's
/// `deny_unknown_fields` does not work with `flatten`.
fn find_unknown_field<T: Serialize + DeserializeOwned>(read: &Value, record: &T) -> Option<String> {
    let mut unwritten = Vec::new();
    collect_unwritten(read, &serde_json::to_value(record).ok()?, "", &mut unwritten);
    // A known field is not written either if it has its default. But it does not take just any value.
    unwritten.into_iter().take(PROBED_FIELDS_MAX).find(|pointer| {
        let mut probe = read.clone();
        if let Some(field) = probe.pointer_mut(pointer) {
            *field = json!([[{ "": [] }]]);
        }
        T::deserialize(&probe).is_ok()
    })
}

/// Collects the pointers of the fields that `read` has and `written` lacks.
fn collect_unwritten(read: &Value, written: &Value, pointer: &str, found: &mut Vec<String>) {
    for (field, value) in read.as_object().into_iter().flatten() {
        if written.get(field) != Some(value) {
            let pointer = format!("{pointer}/{}", field.replace('~', "~0").replace('/', "~1"));
            match written.get(field) {
                Some(written) => collect_unwritten(value, written, &pointer, found),
                None => found.push(pointer),
            }
        }
    }
    for (at, value) in read.as_array().into_iter().flatten().enumerate() {
        collect_unwritten(value, &written[at], &format!("{pointer}/{at}"), found);
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Serialize, Deserialize)]
    struct Sample {
        format: u32,
        size: u32,
        #[serde(flatten)]
        rest: Parts,
    }

    #[derive(Debug, Serialize, Deserialize)]
    struct Parts {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        parts: Vec<Parts>,
    }

    const FORMAT: Format = Format {
        field: "format",
        newest: 2,
        kind: ErrorKind::StateRoot,
        upgrade: |number, record| {
            if number == 1 {
                fill(record, &json!({ "size": 7 }));
            }
        },
    };

    fn parse(text: &str) -> Result<Sample> {
        FORMAT.parse(text.as_bytes(), Path::new("/x.json"), "fleetbox rm x")
    }

    #[test]
    fn an_older_record_is_upgraded_and_a_default_may_be_spelled_out() {
        assert_eq!(parse(r#"{"format":1}"#).unwrap().size, 7);
        assert_eq!(parse(r#"{"format":1,"size":3,"parts":[{"parts":[]}]}"#).unwrap().size, 3);
    }

    #[test]
    fn each_error_names_the_file_and_only_damage_may_be_given_up() {
        for (text, said) in [
            ("", "is damaged"),
            (r#"{"format":2,"si"#, "is damaged"),
            ("[]", "no format number"),
            (r#"{"format":0,"size":1}"#, "no format number"),
            (r#"{"format":2}"#, "missing field `size`"),
            (r#"{"format":3,"size":"of another type"}"#, "newer release"),
            (r#"{"format":99999999999}"#, "newer release"),
            (r#"{"format":2,"size":1,"more":null}"#, "unknown field more"),
            (r#"{"format":2,"size":1,"parts":[{},{"a/b":false}]}"#, "unknown field parts/1/a~1b"),
        ] {
            let report = parse(text).unwrap_err().report();
            assert!(report.contains("/x.json") && report.contains(said), "{text}: {report}");
            assert_eq!(report.contains("fleetbox rm"), report.contains("damaged"), "{report}");
        }
    }
}
