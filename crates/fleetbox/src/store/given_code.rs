//! Reads and writes `given-code.json`, which records the builds of the kernel and modules that the caller supplied for
//! a VM. The health check compares them with the builds that the guest is really running, by their build IDs, to notice
//! a test that exercises other code than the caller intended.

use serde::{Deserialize, Serialize};

use super::format::Format;
use super::paths::MemberPaths;
use super::whole::write_json;
use crate::base::error::{ErrorKind, Result};
use crate::model::given_code::GivenCode;

/// Release 3873237e wrote format 1 without a format number.
const FORMAT: Format =
    Format { field: "format", newest: 1, kind: ErrorKind::StateRoot, upgrade: |_, _| () };

/// The file's content. The format number is here, not in [`GivenCode`], because engines also send that type to callers,
/// and that message must keep its released form.
#[derive(Serialize, Deserialize)]
struct GivenCodeRecord {
    format: u32,
    #[serde(flatten)]
    code: GivenCode,
}

impl GivenCode {
    /// The record in a member's directory, or `None` if there is none.
    pub(crate) fn read(member: &MemberPaths) -> Result<Option<Self>> {
        let name = member.dir().file_name().unwrap_or_default().to_string_lossy();
        let record: Option<GivenCodeRecord> =
            FORMAT.read_unnumbered(&member.added().code(), &format!("fleetbox rm {name}"))?;
        Ok(record.map(|record| record.code))
    }

    pub(crate) fn write(self, member: &MemberPaths) -> Result<()> {
        write_json(&member.added().code(), &GivenCodeRecord { format: FORMAT.newest, code: self })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::released::read_json;

    /// A record in the current format.
    const SAMPLE: &str = r#"{
      "format": 1,
      "kernel": {"path": "/k", "release": "6.1.0", "build_ids": ["0a"], "is_rebuilt": false},
      "modules": [{
        "path": "/m.ko", "stamp": "1 2 3.4", "build": {"name": "m", "id": "0b", "is_in_tree": false},
        "is_added": true, "stock": {"place": "the image's /m.ko", "build_id": "0c"}, "rebuilt": null
      }],
      "was_uploaded": false, "host_key": "ssh-ed25519 AAAA"
    }"#;

    fn member_with(text: &str, dir: &tempfile::TempDir) -> MemberPaths {
        let member = MemberPaths::at(dir.path().to_owned());
        std::fs::write(member.added().code(), text).unwrap();
        member
    }

    #[test]
    fn a_record_is_written_as_its_sample_is() {
        let dir = tempfile::tempdir().unwrap();
        let member = member_with(SAMPLE, &dir);
        GivenCode::read(&member).unwrap().unwrap().write(&member).unwrap();
        let sample: Value = SAMPLE.parse().unwrap();
        assert_eq!(read_json(&member.added().code()), sample, "raise FORMAT if it has changed");
    }

    #[test]
    fn a_newer_or_damaged_record_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let with = |field: &str, value: Value| {
            let mut record: Value = SAMPLE.parse().unwrap();
            record[field] = value;
            record.to_string()
        };
        for (text, said) in [
            (with("format", json!(2)), "newer release"),
            (with("more", json!(true)), "unknown field more"),
            ("{".to_owned(), "is damaged"),
        ] {
            let report = GivenCode::read(&member_with(&text, &dir)).unwrap_err().report();
            assert!(report.contains(said) && report.contains("given-code.json"), "{report}");
        }
    }
}
