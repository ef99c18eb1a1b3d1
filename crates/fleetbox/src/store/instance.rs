//! Reads and writes `instance.json`, which names the cloud-init instance that a VM shares with its snapshots and forks.
//!
//! It is a file of its own because earlier releases reject a VM record with an unknown field, and their running holders
//! read the records of new members. A guest that such a release has configured has no such file, and neither do its forks.

use serde::{Deserialize, Serialize};

use super::format::Format;
use super::optional;
use super::paths::AddedPaths;
use super::whole::{write_atomic, write_json};
use crate::base::error::{ErrorKind, Result};

const FORMAT: Format =
    Format { field: "format", newest: 1, kind: ErrorKind::StateRoot, upgrade: |_, _| () };

#[derive(Serialize, Deserialize)]
struct InstanceRecord {
    format: u32,
    id: String,
}

/// The instance ID of a VM or a saved VM. `removal` is the command that discards it if the file is damaged.
pub(crate) fn read(files: &AddedPaths, removal: &str) -> Result<Option<String>> {
    let record: Option<InstanceRecord> = FORMAT.read(&files.instance(), removal)?;
    Ok(record.map(|record| record.id))
}

pub(crate) fn write(files: &AddedPaths, id: String) -> Result<()> {
    write_json(&files.instance(), &InstanceRecord { format: FORMAT.newest, id })
}

/// Gives a snapshot the VM's file, if there is one. The two may be on different file systems.
pub(crate) fn copy(from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    optional::read(&from.instance())?.map_or(Ok(()), |bytes| write_atomic(&to.instance(), &bytes))
}

/// Gives a fork the snapshot's file, if there is one. A link spares the start a flush.
pub(crate) fn link(from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    optional::link(&from.instance(), &to.instance()).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_sample_is_read_and_a_missing_file_is_no_error() {
        let dir = tempfile::tempdir().unwrap();
        let files = AddedPaths::at(dir.path().to_owned());
        assert_eq!(read(&files, "").unwrap(), None);
        std::fs::write(files.instance(), r#"{"format": 1, "id": "web-2027"}"#).unwrap();
        assert_eq!(read(&files, "").unwrap().as_deref(), Some("web-2027"));
    }
}
