//! Owns the record of a snapshot, `snapshot.json`: its VMs, what they need to be restored, and whether its files
//! are unchanged. It must not save or restore.

use std::io::{self, Read};
use std::path::Path;

use rustix::fs::OFlags;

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

/// The record of format 1 differs only in its VMs' records. Its guests have an earlier helper, and its
/// [`Maker::machine`] is a hash of another description. Format 3 adds two optional fields, and stores fixture drives
/// without their padding.
pub(crate) const FORMAT: Format = Format {
    field: "format",
    newest: 3,
    kind: ErrorKind::SnapshotUnusable,
    upgrade: |_, snapshot| {
        for vm in
            format::array_items(snapshot, "members").filter_map(|member| member.get_mut("record"))
        {
            if vm["format"] == 1 {
                record::upgrade(1, vm);
            }
        }
    },
};

impl SnapshotRecord {
    /// The record of a snapshot, or `None` if there is none.
    pub(crate) fn read(paths: &SnapshotPaths) -> Result<Option<Self>> {
        let name = paths.dir().file_name().unwrap_or_default().to_string_lossy();
        let mut snapshot: Option<Self> =
            FORMAT.read(&paths.record(), &format!("fleetbox snapshot rm {name}"))?;
        for SavedMember { record, maker, .. } in snapshot.iter_mut().flat_map(|it| &mut it.members)
        {
            moved::relocate_image(paths.state_dir(), &mut record.image_path, &record.image_stamp);
            moved::relocate_vmm(paths.state_dir(), maker);
        }
        Ok(snapshot)
    }

    pub(crate) fn write(&self, paths: &SnapshotPaths) -> Result<()> {
        write_json(&paths.record(), self)
    }
}

impl SavedMember {
    /// Returns an error if a file has changed since it was saved. Memory is too large to be read each time, so only its
    /// size and modification time are checked.
    pub(crate) fn check(&self, saved: &SavedPaths) -> Result<()> {
        let unusable = |path: &Path, problem: &str| {
            let message = format!("the snapshot file {} {problem}", path.display());
            Error::new(ErrorKind::SnapshotUnusable, message)
                .hint("restore the file from a backup, preserving its modification time, or save another snapshot")
        };
        let (memory, device) = (saved.memory(), saved.device());
        match ImageStamp::of(&memory) {
            Ok(stamp) if stamp.matches(&self.memory) => {}
            Ok(_) => return Err(unusable(&memory, "was changed")),
            Err(_) => return Err(unusable(&memory, "is missing")),
        }
        match digest(&device) {
            Ok(digest) if digest == self.device_digest => {}
            Ok(_) => return Err(unusable(&device, "was changed")),
            Err(e) => return Err(unusable(&device, "cannot be read").source(e)),
        }
        let layers = self.layers.iter().map(|layer| saved.layer(layer));
        let drives = self.record.spec.mounted_fixtures().map(|place| saved.fixture(place));
        if let Some(missing) = layers.chain(drives).find(|file| !file.is_file()) {
            return Err(unusable(&missing, "is missing"));
        }
        if let Some(file) = moved::truncated_file(saved.dir(), &self.file_sizes) {
            return Err(unusable(&file, "is truncated or missing"));
        }
        self.record.check_base_image()
    }
}

/// The sha256 of a file, in hexadecimal. It reads the whole file.
pub(crate) fn digest(path: &Path) -> io::Result<String> {
    let (mut file, mut hash) = (nofollow::open_file(path, OFlags::RDONLY)?, Sha256::new());
    let mut block = vec![0; 1 << 20];
    loop {
        match file.read(&mut block)? {
            0 => return Ok(hex(&hash.finalize())),
            length => hash.update(&block[..length]),
        }
    }
}

/// Describes the named snapshots that are based on that raw image, or may be.
pub(crate) fn on_image(paths: &Paths, raw: &Path) -> Result<Vec<String>> {
    let dir = paths.snapshots();
    let is_based = |member: &SavedMember| optional::is_same(&member.record.image_path, raw);
    let describe = |name: String| match SnapshotRecord::read(&SnapshotPaths::at(dir.join(&name))) {
        Ok(record) => record?.members.iter().any(is_based).then(|| format!("the snapshot {name}")),
        Err(_) => Some(format!("possibly the unusable snapshot {name}")),
    };
    Ok(optional::subdirectories(&dir)?.into_iter().filter_map(describe).collect())
}
