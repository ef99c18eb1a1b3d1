//! Owns the record of a snapshot, `snapshot.json`: its machines, what they need to be restored, and whether its files
//! are unchanged. It must not save or restore.

use std::io::{self, Read};
use std::path::Path;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::format::{self, Format};
use super::paths::{Paths, SavedPaths, SnapshotPaths};
use super::record::{self, ImageStamp, VmRecord};
use super::whole::write_json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::hex;
use crate::model::file_name;
use crate::model::machine::Backend;
use crate::model::spec::Name;
use crate::store::optional;
use crate::sys::nofollow;

/// The record of format 1 differs only in its machines' records. Its guests have an earlier helper, and its
/// [`Maker::machine`] is a hash of another description.
pub(crate) const FORMAT: Format = Format {
    field: "format",
    newest: 2,
    kind: ErrorKind::SnapshotUnusable,
    upgrade: |_, snapshot| {
        for vm in format::each(snapshot, "members").filter_map(|member| member.get_mut("record")) {
            if vm["format"] == 1 {
                record::upgrade(1, vm);
            }
        }
    },
};

/// A snapshot as it was made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub format: u32,
    /// The cluster, if all of its members were saved together.
    pub cluster: Option<Name>,
    /// The time in UTC, in the format of RFC 3339.
    pub created_at: String,
    /// The machines, sorted by their index.
    pub members: Vec<SavedMember>,
}

/// One machine of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedMember {
    /// The VM's record when it was saved.
    pub record: VmRecord,
    /// The machine's disk and the layers below it, without the image, as files in the member's directory.
    #[serde(deserialize_with = "file_name::read")]
    pub layers: Vec<String>,
    /// The token that the guest's helper waits for.
    pub token: String,
    /// The monitor and host that can restore it.
    pub maker: Maker,
    pub memory: ImageStamp,
    /// The sha256 of the device state, in hexadecimal.
    pub device_digest: String,
}

/// The monitor and host that made a snapshot. Only the same ones can restore it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Maker {
    pub backend: Backend,
    /// The monitor's program: its path, size and modification time.
    pub program: String,
    /// The sha256 of the machine's description for the monitor.
    pub machine: String,
    /// The host's processor and kernel, if guests depend on them.
    pub host: String,
}

impl Maker {
    /// Says why this monitor and host cannot restore what `made` has saved, or returns `None` if they can.
    pub(crate) fn differs(&self, made: &Maker) -> Option<String> {
        let pairs = [
            ("the monitor is", &self.program, &made.program),
            ("the processor or kernel is", &self.host, &made.host),
        ];
        if self.backend != made.backend {
            return Some(format!(
                "it was made with {}, and this host uses {}",
                made.backend, self.backend
            ));
        }
        let told = pairs.iter().find(|(_, here, there)| here != there);
        if let Some((what, here, there)) = told {
            return Some(format!("{what} {here}, and was {there}"));
        }
        (self.machine != made.machine)
            .then(|| "the monitor would build a different machine".to_owned())
    }
}

impl SnapshotRecord {
    /// The record of a snapshot, or `None` if there is none.
    pub(crate) fn read(paths: &SnapshotPaths) -> Result<Option<Self>> {
        let name = paths.dir().file_name().unwrap_or_default().to_string_lossy();
        FORMAT.read(&paths.record(), &format!("fleetbox snapshot rm {name}"))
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
            let message = format!("the snapshot's file {} {problem}", path.display());
            Error::new(ErrorKind::SnapshotUnusable, message)
                .hint("restore the file with its time from a backup, or save another snapshot")
        };
        let (memory, device) = (saved.memory(), saved.device());
        match ImageStamp::of(&memory) {
            Ok(stamp) if stamp == self.memory => {}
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
        Err(_) => Some(format!("perhaps the unusable snapshot {name}")),
    };
    Ok(optional::subdirectories(&dir)?.into_iter().filter_map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn maker() -> Maker {
        Maker {
            backend: Backend::Qemu,
            program: "/qemu".into(),
            machine: "m".into(),
            host: String::new(),
        }
    }

    #[test]
    fn what_made_it_differs_in_words() {
        assert_eq!(maker().differs(&maker()), None);
        for (other, word) in [
            (Maker { backend: Backend::CloudHypervisor, ..maker() }, "cloud-hypervisor"),
            (Maker { program: "/other".into(), ..maker() }, "/other"),
            (Maker { machine: "n".into(), ..maker() }, "different"),
            (Maker { host: "cpu".into(), ..maker() }, "cpu"),
        ] {
            let why = maker().differs(&other).unwrap();
            assert!(why.contains(word), "{why}");
        }
    }
}
