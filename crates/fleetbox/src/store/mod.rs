//! Owns the files below the state directory: their paths, records and locks. It must not know what a backend, an image
//! format or SSH is.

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

/// Fuzzes the records of VMs and snapshots.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    use crate::model::record::{SnapshotRecord, VmRecord};

    fn again<T>(format: &format::Format, data: &[u8])
    where
        T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug,
    {
        let parse = |data: &[u8]| format.parse::<T>(data, std::path::Path::new("record"), "");
        if let Ok(record) = parse(data) {
            let written = serde_json::to_vec(&record).expect("what was read can be written");
            assert_eq!(parse(&written).expect("what was written can be read"), record);
        }
    }
    again::<VmRecord>(&record::FORMAT, data);
    again::<SnapshotRecord>(&snapshot::FORMAT, data);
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
