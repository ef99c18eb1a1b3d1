//! The state directory, in which fleetbox keeps its images, VMs and snapshots. Nothing here depends on backends, image
//! formats or SSH.
//!
//! There is no database and no daemon. Many processes use the directory at once, and any of them may be killed, so all
//! coordination relies on kernel locks and atomic renames. A request for a VM typically passes through these files:
//!
//! 1. `paths` gives the location of every file. Opening the directory checks that it is safe to use (`permissions`),
//!    and under sudo arranges for new files to go to the invoking user (`owner`).
//! 2. `place` finds the VM's cluster, and `lock` keeps other processes out while it is changed.
//! 3. `record` reads the VM's settings. Like the other records (`snapshot`, `instance`, `given_code`), they are parsed
//!    and upgraded by `format`. `moved` corrects their paths, and `go_tool` protects the VMs of the Go fleetbox.
//! 4. `memory` reserves memory for the VM, and `whole` writes its files atomically.
//! 5. While the VM runs, `timeline` records what is done to it, and `logs` reads its console.
//!
//! `optional` operates on files that may be missing, and `expiry` decides when an unused cache entry is removed.

pub(crate) mod expiry;
pub(crate) mod format;
mod given_code;
pub(crate) mod go_tool;
pub(crate) mod instance;
pub(crate) mod lock;
pub(crate) mod logs;
pub(crate) mod memory;
pub(crate) mod moved;
pub(crate) mod optional;
mod owner;
pub(crate) mod paths;
mod permissions;
pub(crate) mod place;
pub(crate) mod record;
pub(crate) mod snapshot;
pub(crate) mod timeline;
pub(crate) mod whole;

/// Fuzzes the records of VMs and snapshots. Any record that parses must survive being written and read again.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    use crate::model::record::{SnapshotRecord, VmRecord};

    fn check_round_trip<T>(format: &format::Format, data: &[u8])
    where
        T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
    {
        let parse = |data: &[u8]| format.parse::<T>(data, std::path::Path::new("record"), "");
        if let Ok(record) = parse(data) {
            let written = serde_json::to_vec(&record).expect("what was read can be written");
            assert_eq!(parse(&written).expect("what was written can be read"), record);
        }
    }
    check_round_trip::<VmRecord>(&record::FORMAT, data);
    check_round_trip::<SnapshotRecord>(&snapshot::FORMAT, data);
}

#[cfg(all(test, feature = "unstable-fuzz"))]
mod tests {
    /// Without valid records to start from, fuzzing would hardly get past the parser.
    #[test]
    fn fuzzing_begins_with_records_that_are_read() {
        let seeds = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus/records");
        let seed = |name| std::fs::read(format!("{seeds}/{name}")).unwrap();
        serde_json::from_slice::<crate::model::record::VmRecord>(&seed("vm")).unwrap();
        serde_json::from_slice::<crate::model::record::SnapshotRecord>(&seed("snapshot")).unwrap();
    }
}
