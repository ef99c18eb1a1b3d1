//! Reads and writes the record of a snapshot, `snapshot.json`, which lists its VMs and what they need in order to be
//! restored. This file also checks that a snapshot's files are still as they were saved.
//!
//! Saving and restoring happen elsewhere, in `engine/` and `holder/`.

use std::io::{self, Read};
use std::path::Path;

use rustix::fs::OFlags;
use serde_json::Value;

use super::format::{self, Format};
use super::paths::{Paths, SavedPaths, SnapshotPaths};
use super::record;
use super::whole::write_json;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::hex;
use crate::model::record::{ImageStamp, SavedMember, SnapshotRecord};
use crate::store::{moved, optional};
use crate::sys::nofollow;

/// The formats of a snapshot record.
///
/// 1. Differs from format 2 only in the VM records that it contains. Its guests run an earlier snapshot helper, and its
///    `Maker::machine` is the hash of a different description.
/// 2. The basic current form.
/// 3. Adds two optional fields, and stores fixture drives without their padding.
pub(crate) const FORMAT: Format =
    Format { field: "format", newest: 3, kind: ErrorKind::SnapshotUnusable, upgrade };

/// Upgrades the VM records inside a snapshot record. Each has its own format number.
fn upgrade(_format_number: u32, snapshot: &mut Value) {
    for member in format::array_items(snapshot, "members") {
        if let Some(vm_record) = member.get_mut("record")
            && vm_record["format"] == 1
        {
            record::upgrade(1, vm_record);
        }
    }
}

impl SnapshotRecord {
    /// Reads the record of a snapshot, or returns `None` if there is none.
    pub(crate) fn read(paths: &SnapshotPaths) -> Result<Option<Self>> {
        let name = paths.dir().file_name().unwrap_or_default().to_string_lossy();
        let removal_command = format!("fleetbox snapshot rm {name}");
        let Some(mut snapshot) = FORMAT.read::<Self>(&paths.record(), &removal_command)? else {
            return Ok(None);
        };

        // The record contains absolute paths, and the state directory may have been moved since it was written.
        for SavedMember { record, maker, .. } in &mut snapshot.members {
            moved::relocate_image(paths.state_dir(), &mut record.image_path, &record.image_stamp);
            moved::relocate_vmm(paths.state_dir(), maker);
        }
        Ok(Some(snapshot))
    }

    pub(crate) fn write(&self, paths: &SnapshotPaths) -> Result<()> {
        write_json(&paths.record(), self)
    }
}

impl SavedMember {
    /// Returns an error if one of this VM's files is missing, or has changed since the snapshot was saved.
    pub(crate) fn check(&self, saved: &SavedPaths) -> Result<()> {
        let unusable = |path: &Path, problem: &str| {
            let message = format!("the snapshot file {} {problem}", path.display());
            Error::new(ErrorKind::SnapshotUnusable, message)
                .hint("restore the file from a backup, preserving its modification time, or save another snapshot")
        };

        // The memory file is too large to hash each time, so only compare its size and modification time.
        let memory = saved.memory();
        match ImageStamp::of(&memory) {
            Ok(stamp) if stamp.matches(&self.memory) => {}
            Ok(_) => return Err(unusable(&memory, "was changed")),
            Err(_) => return Err(unusable(&memory, "is missing")),
        }

        // The rest of the VMM's saved state is small enough to hash.
        let device = saved.device();
        match digest(&device) {
            Ok(digest) if digest == self.device_digest => {}
            Ok(_) => return Err(unusable(&device, "was changed")),
            Err(e) => return Err(unusable(&device, "cannot be read").source(e)),
        }

        // Disk layers and fixture drives only have to exist, and to be complete. The record stores their sizes, which
        // reveal an interrupted copy, but no digests or times.
        let layers = self.layers.iter().map(|layer| saved.layer(layer));
        let drives = self.record.spec.mounted_fixtures().map(|index| saved.fixture(index));
        if let Some(missing) = layers.chain(drives).find(|file| !file.is_file()) {
            return Err(unusable(&missing, "is missing"));
        }
        if let Some(file) = moved::truncated_file(saved.dir(), &self.file_sizes) {
            return Err(unusable(&file, "is truncated or missing"));
        }

        self.record.check_base_image()
    }
}

/// The SHA-256 digest of a file, in hexadecimal.
pub(crate) fn digest(path: &Path) -> io::Result<String> {
    const BLOCK_BYTES: usize = 1 << 20;

    let mut file = nofollow::open_file(path, OFlags::RDONLY)?;
    let mut hash = Sha256::new();
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        match file.read(&mut block)? {
            0 => return Ok(hex(&hash.finalize())),
            length => hash.update(&block[..length]),
        }
    }
}

/// Lists the named snapshots that depend on this raw image, as phrases for an error message. Such an image must not be
/// removed. Golden snapshots (cached first boots) are not listed, because they can be recreated.
pub(crate) fn on_image(paths: &Paths, raw_image: &Path) -> Result<Vec<String>> {
    let dir = paths.snapshots();
    let uses_image = |member: &SavedMember| optional::is_same(&member.record.image_path, raw_image);

    let mut dependents = Vec::new();
    for name in optional::subdirectories(&dir)? {
        match SnapshotRecord::read(&SnapshotPaths::at(dir.join(&name))) {
            Ok(Some(snapshot)) if snapshot.members.iter().any(uses_image) => {
                dependents.push(format!("the snapshot {name}"));
            }
            Ok(_) => {}
            // An unreadable record could name any image, so assume that it names this one.
            Err(_) => dependents.push(format!("possibly the unusable snapshot {name}")),
        }
    }
    Ok(dependents)
}
