//! Reads versioned JSON records, such as the records of VMs and snapshots.
//!
//! Several releases may use the same state directory, so every record contains a format number. That number is read
//! first and by itself, which distinguishes a record from a newer release from a damaged one. An older record is
//! upgraded in memory only. Reading never writes, so a kill, a concurrent command or a full disk cannot harm a record.
//!
//! Each kind of record describes itself with a [`Format`]. Nothing here knows about particular records.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::optional;
use crate::base::error::{Error, ErrorKind, Result};

/// How many suspect fields [`find_unknown_field`] tests, since each test parses the whole record again. A record that
/// fleetbox wrote contains none.
const PROBED_FIELDS_MAX: usize = 64;

/// Describes one kind of record, whose formats are numbered from 1 to `newest`.
pub(crate) struct Format {
    /// The name of the field that contains the format number.
    pub field: &'static str,
    pub newest: u32,
    /// The kind of error to return for a record that cannot be read.
    pub kind: ErrorKind,
    /// Converts a record's JSON from the given format to the newest form. It is called for every record, even in the
    /// newest format, so it can also remove fields that are no longer used.
    pub upgrade: fn(u32, &mut Value),
}

impl Format {
    /// Reads a record, or returns `None` if the file does not exist.
    ///
    /// If the record is damaged, the error suggests `removal_command`, which should discard whatever the record
    /// describes.
    pub(crate) fn read<T: Serialize + DeserializeOwned>(
        &self,
        path: &Path,
        removal_command: &str,
    ) -> Result<Option<T>> {
        let Some(bytes) = optional::read(path)? else { return Ok(None) };
        self.parse(&bytes, path, removal_command).map(Some)
    }

    /// Like [`Format::read`], for a kind of record whose format 1 was released without a number.
    pub(crate) fn read_unnumbered<T: Serialize + DeserializeOwned>(
        &self,
        path: &Path,
        removal_command: &str,
    ) -> Result<Option<T>> {
        let Some(bytes) = optional::read(path)? else { return Ok(None) };
        let mut value = serde_json::from_slice(&bytes)
            .map_err(|e| self.damaged(path, removal_command).source(e))?;
        fill(&mut value, &json!({ self.field: 1 }));
        self.parse_value(value, path, removal_command).map(Some)
    }

    /// Parses a record from JSON text. `path` is only used in errors.
    pub(crate) fn parse<T: Serialize + DeserializeOwned>(
        &self,
        bytes: &[u8],
        path: &Path,
        removal_command: &str,
    ) -> Result<T> {
        let value = serde_json::from_slice(bytes)
            .map_err(|e| self.damaged(path, removal_command).source(e))?;
        self.parse_value(value, path, removal_command)
    }

    /// Checks a record's format number, upgrades the record, and converts it to its type.
    pub(crate) fn parse_value<T: Serialize + DeserializeOwned>(
        &self,
        mut value: Value,
        path: &Path,
        removal_command: &str,
    ) -> Result<T> {
        // Check the number before anything else. A newer record might not fit `T`, and calling it damaged would tell
        // the user to discard it.
        let Some(stored_number @ 1..) = value[self.field].as_u64() else {
            return Err(self.damaged(path, removal_command).because("it has no format number"));
        };
        let number = match u32::try_from(stored_number) {
            Ok(number) if number <= self.newest => number,
            _ => return Err(self.too_new(path, stored_number)),
        };

        (self.upgrade)(number, &mut value);
        let record =
            T::deserialize(&value).map_err(|e| self.damaged(path, removal_command).source(e))?;

        // A field that this build does not know would be lost when the record is next written, so reject it.
        if let Some(pointer) = find_unknown_field(&value, &record) {
            let without_leading_slash = &pointer[1..];
            return Err(self
                .error(path, &format!("contains the unknown field {without_leading_slash}"))
                .hint("use the build of fleetbox that wrote it, or remove the field"));
        }
        Ok(record)
    }

    fn error(&self, path: &Path, problem: &str) -> Error {
        Error::new(self.kind, format!("the record {} {problem}", path.display()))
    }

    fn too_new(&self, path: &Path, number: u64) -> Error {
        let cause = format!(
            "it uses format {number}, but this release only reads formats up to {}",
            self.newest
        );
        self.error(path, "was written by a newer release of fleetbox")
            .because(&cause)
            .hint("update fleetbox")
    }

    fn damaged(&self, path: &Path, removal_command: &str) -> Error {
        let hint =
            format!("restore the file from a backup, or discard it with `{removal_command}`");
        self.error(path, "is damaged").hint(hint)
    }
}

/// Copies each field of `defaults` into `object`, unless `object` already contains that field.
pub(crate) fn fill(object: &mut Value, defaults: &Value) {
    let Some(object) = object.as_object_mut() else { return };
    for (field, value) in defaults.as_object().into_iter().flatten() {
        object.entry(field).or_insert_with(|| value.clone());
    }
}

/// The items of the array in an object's `field`. There are none if the field is missing or is not an array.
pub(crate) fn array_items<'a>(
    object: &'a mut Value,
    field: &str,
) -> impl Iterator<Item = &'a mut Value> {
    object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Returns the JSON pointer of a field in `stored` that `T` ignored while parsing it into `record`.
fn find_unknown_field<T: Serialize + DeserializeOwned>(
    stored: &Value,
    record: &T,
) -> Option<String> {
    // serde's `deny_unknown_fields` does not work with `flatten`. So serialize the record again instead: any field that
    // does not come back is a suspect.
    let written = serde_json::to_value(record).ok()?;
    let mut suspects = Vec::new();
    collect_unwritten(stored, &written, "", &mut suspects);

    // A suspect may be innocent, because a known field is also left out if it has its default value. To find out, give
    // the field a nonsensical value and parse again. A known field rejects that value, but an unknown one is ignored.
    for pointer in suspects.into_iter().take(PROBED_FIELDS_MAX) {
        let mut probe = stored.clone();
        if let Some(field) = probe.pointer_mut(&pointer) {
            *field = json!([[{ "": [] }]]);
        }
        if T::deserialize(&probe).is_ok() {
            return Some(pointer);
        }
    }
    None
}

/// Collects the JSON pointers of all fields, at any depth, that are in `stored` but not in `written`. `pointer` is the
/// position of these two values in the record.
fn collect_unwritten(stored: &Value, written: &Value, pointer: &str, found: &mut Vec<String>) {
    match stored {
        Value::Object(fields) => {
            for (field, value) in fields {
                if written.get(field) == Some(value) {
                    continue;
                }
                // In a JSON pointer, `~` and `/` must be escaped (RFC 6901).
                let escaped_field = field.replace('~', "~0").replace('/', "~1");
                let field_pointer = format!("{pointer}/{escaped_field}");
                match written.get(field) {
                    Some(written_value) => {
                        collect_unwritten(value, written_value, &field_pointer, found);
                    }
                    None => found.push(field_pointer),
                }
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                collect_unwritten(item, &written[index], &format!("{pointer}/{index}"), found);
            }
        }
        _ => {}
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
