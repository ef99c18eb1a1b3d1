//! Reads and writes `instance.json`, which contains a VM's cloud-init instance ID. cloud-init configures a guest again
//! when that ID changes, so a VM shares it with its snapshots and forks.
//!
//! The ID is not in the VM's record, because earlier releases reject a record with an unknown field, and a cluster's
//! holder (the background process that runs its VMs) may be from such a release, yet must read the records of new
//! members. A guest that such a release configured has no such file, and neither do its forks.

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

/// The instance ID of a VM or a saved VM. If the file is damaged, the error suggests `removal_command`.
pub(crate) fn read(files: &AddedPaths, removal_command: &str) -> Result<Option<String>> {
    let record: Option<InstanceRecord> = FORMAT.read(&files.instance(), removal_command)?;
    Ok(record.map(|record| record.id))
}

pub(crate) fn write(files: &AddedPaths, id: String) -> Result<()> {
    write_json(&files.instance(), &InstanceRecord { format: FORMAT.newest, id })
}

/// Copies a VM's file, if it has one, into a snapshot. A hard link might fail, because the two may be on different file
/// systems.
pub(crate) fn copy(from: &AddedPaths, to: &AddedPaths) -> Result<()> {
    let Some(bytes) = optional::read(&from.instance())? else { return Ok(()) };
    write_atomic(&to.instance(), &bytes)
}

/// Hard-links a snapshot's file, if it has one, into a fork. A copy would need a flush, which would slow down the
/// start.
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
