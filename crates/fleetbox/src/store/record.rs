//! Owns the record of a VM, `config.json`, which has its settings as they were at its creation. The directories with
//! these records are the whole database. It must not know whether the VM runs.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use serde::Deserialize;
use serde_json::{Value, json};

use super::format::{self, Format};
use super::go_tool;
use super::paths::{ClusterPaths, MemberPaths, Paths};
use super::whole::write_json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::address;
use crate::model::agent::AgentState;
use crate::model::machine::Backend;
use crate::model::record::{ImageStamp, VmRecord};
use crate::model::spec::{DEFAULT_USER, Name, VmSpec};
use crate::store::{moved, optional};

/// Format 1 has two forms. That of release 0d87953 is the same as format 2. Format 3 marks a record with
/// `extends_image`, so that a release without that field asks for an update instead of calling the record damaged.
/// Release 3873237e wrote the field into records of format 2. Format 4 does the same for `agent` and `no_agent`.
pub(super) const FORMAT: Format =
    Format { field: "format", newest: 4, kind: ErrorKind::StateRoot, upgrade };

/// The oldest format that can describe a new VM. It may join a cluster whose holder is of an earlier release, and that
/// holder reads its record.
fn format_for(spec: &VmSpec, agent: AgentState) -> u32 {
    if spec.no_agent || agent.has_nic() {
        4
    } else if spec.kernel.extends_image {
        3
    } else {
        2
    }
}

/// The number stays 1, so that a holder of 0d87953 that runs the VM still reads its record after a change.
pub(super) fn upgrade(number: u32, record: &mut Value) {
    if number > 1 {
        return;
    }
    // The guests of 1d7dc80 reached every port of the host's loopback and could send as others. Both holes stay closed.
    let defaults = json!({
        "layers": [], "aliases": [], "fixtures": [], "nested_virt": false, "durable": false,
        "host_ports": [], "allow_foreign_senders": false,
    });
    format::fill(record, &defaults);
    for fixture in format::array_items(record, "fixtures") {
        format::fill(fixture, &json!({ "preserve_modes": false }));
    }
}

impl ImageStamp {
    /// The stamp of the file at `path`. A VM that boots no image has an empty path and an empty stamp.
    pub(crate) fn of(path: &Path) -> Result<Self> {
        if path.as_os_str().is_empty() {
            return Ok(Self::default());
        }
        let metadata = path.metadata().map_err(|e| {
            Error::new(
                ErrorKind::ImageUnreadable,
                format!("cannot find the image {}", path.display()),
            )
            .hint("the VM's disk is based on this file: restore it, or `fleetbox rm` the VM")
            .source(e)
        })?;
        let modified = metadata.modified().map_err(|e| Error::io("read", path, e))?;
        let since = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            size_bytes: metadata.len(),
            modified_ns: u64::try_from(since.as_nanos()).unwrap_or(u64::MAX),
        })
    }
}

impl VmRecord {
    /// A record of a VM that does not exist, with the values of the first member of a cluster.
    pub(crate) fn described(spec: &VmSpec, backend: Backend) -> Result<Self> {
        let address::MemberAddress { address, mac } = address::place(0)?;
        let name = Name::new("described")?;
        let has_agent = backend.capabilities().guest && !spec.no_agent;
        let agent = if has_agent { AgentState::Running } else { AgentState::Absent };
        Ok(Self {
            format: format_for(spec, agent),
            agent,
            cluster: name.clone(),
            name,
            index: 0,
            address,
            mac,
            networks: (1..).take(spec.nics.len()).collect(),
            user: DEFAULT_USER.to_owned(),
            spec: spec.clone(),
            backend,
            image_path: PathBuf::new(),
            image_stamp: ImageStamp::default(),
            image_digest: String::new(),
            host_key: String::new(),
            layers: Vec::new(),
            placed_disks: Vec::new(),
            host_mac: None,
            aliases: Vec::new(),
            label: None,
            snapshot: None,
            machine_id: None,
            ephemeral: false,
            golden: false,
            created_at: String::new(),
        })
    }

    /// Changes the agent's state, and the format with it.
    pub(crate) fn set_agent(&mut self, agent: AgentState) {
        self.agent = agent;
        self.format = format_for(&self.spec, agent);
    }

    /// The record in a member's directory, or `None` if there is none.
    pub(crate) fn read(member: &MemberPaths) -> Result<Option<Self>> {
        let name = member.dir().file_name().unwrap_or_default().to_string_lossy();
        let mut record = FORMAT.read::<Self>(&member.config(), &format!("fleetbox rm {name}"));
        match &mut record {
            Ok(Some(vm)) => {
                moved::relocate_image(member.state_dir(), &mut vm.image_path, &vm.image_stamp);
            }
            _ => go_tool::refuse(member)?,
        }
        record.map_err(|e| e.vm(name))
    }

    pub(crate) fn write(&self, member: &MemberPaths) -> Result<()> {
        write_json(&member.config(), self)
    }

    /// Returns an error if the image has changed since the disk was made. The guest would read garbage.
    pub(crate) fn check_image(&self) -> Result<()> {
        self.check_base_image().map_err(|e| {
            e.vm(self.name.as_str())
                .hint(format!("run `fleetbox rm {}`, then start it again", self.name))
        })
    }

    /// Does the same for anything that is based on the image.
    pub(crate) fn check_base_image(&self) -> Result<()> {
        if ImageStamp::of(&self.image_path)?.matches(&self.image_stamp) {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::ImageUnreadable,
            format!(
                "the image {} has changed since a disk was created from it",
                self.image_path.display()
            ),
        )
        .hint("remove the disks and snapshots that are based on it, and create new ones"))
    }
}

/// The members of a cluster, sorted by name. If a member's record cannot be read, only that member is an error.
pub(crate) fn members(cluster: &ClusterPaths) -> Result<Vec<Result<VmRecord>>> {
    let names = subdirectory_names(cluster.dir())?;
    let read = |name| {
        let member = cluster.member(name);
        VmRecord::read(&member)
            .transpose()
            .filter(|record| record.is_ok() || !go_tool::owns(&member))
    };
    Ok(names.iter().filter_map(read).collect())
}

/// The indices of a cluster's members. A record that cannot be used keeps its index.
///
/// # Errors
/// A record does not even tell its index. A new member might get the address of that VM.
pub(crate) fn indices(cluster: &ClusterPaths) -> Result<Vec<usize>> {
    #[derive(Deserialize)]
    struct Indexed {
        index: usize,
    }
    let mut indices = Vec::new();
    for member in subdirectory_names(cluster.dir())?.iter().map(|name| cluster.member(name)) {
        match optional::read_json(&member.config()) {
            Some(Indexed { index }) => indices.push(index),
            None => indices.extend(VmRecord::read(&member)?.map(|record| record.index)),
        }
    }
    Ok(indices)
}

/// The VMs of all clusters. The error of a record that cannot be read names its VM.
pub(crate) fn all(paths: &Paths) -> Result<Vec<Result<VmRecord>>> {
    let mut all = Vec::new();
    for cluster in clusters(paths)? {
        all.extend(members(&paths.cluster(&cluster))?);
    }
    Ok(all)
}

/// The lowest index that is not in use.
pub(crate) fn lowest_free(taken: &[usize]) -> usize {
    (0..taken.len()).find(|index| !taken.contains(index)).unwrap_or(taken.len())
}

/// The names of all clusters that have a directory.
pub(crate) fn clusters(paths: &Paths) -> Result<Vec<Name>> {
    // A state directory that cannot be used has no VMs. A start reports what is wrong with it.
    subdirectory_names(&paths.clusters())
}

fn subdirectory_names(dir: &Path) -> Result<Vec<Name>> {
    let names = optional::subdirectories(dir)?;
    Ok(names.into_iter().filter_map(|name| Name::new(&name).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record of a VM that adds no modules to its image's kernel.
    const SAMPLE: &str = r#"{
      "format": 2, "name": "web-1", "cluster": "web", "index": 0,
      "address": "10.213.77.10", "mac": "52:54:00:d5:4d:0a", "user": "fleetbox",
      "image": "debian-12", "arch": "x86_64", "cpus": 2, "memory_mib": 4096, "disk_gib": 20,
      "nested_virt": false, "durable": false,
      "fixtures": [{"host": "/h", "guest": "/srv/h", "preserve_modes": true}],
      "host_ports": [80, 5432], "allow_foreign_senders": true, "egress": {"only": ["192.0.2.0/24"]},
      "backend": "qemu",
      "image_path": "/i.raw", "image_stamp": {"size_bytes": 5, "modified_ns": 7},
      "image_digest": "abc", "host_key": "ssh-ed25519 AAAA", "layers": ["layer-1.qcow2"],
      "aliases": ["db"], "snapshot": {"snapshot": "s", "vm": "web-1"}, "machine_id": "0a",
      "ephemeral": false, "created_at": "2026-01-01T00:00:00Z"
    }"#;

    #[test]
    fn a_record_is_written_as_its_sample_is() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("config.json"), SAMPLE).unwrap();
        let record = VmRecord::read(&MemberPaths::at(dir.path().to_owned())).unwrap().unwrap();
        assert_eq!((record.spec.memory_mib, record.cluster.as_str()), (4096, "web"));
        let written = serde_json::to_value(&record).unwrap();
        let sample: Value = serde_json::from_str(SAMPLE).unwrap();
        assert_eq!(written, sample, "raise FORMAT if a release has written it");
    }

    #[test]
    fn a_record_has_the_oldest_format_that_can_describe_it() {
        let dir = tempfile::tempdir().unwrap();
        let member = MemberPaths::at(dir.path().to_owned());
        let mut record = VmRecord::described(&VmSpec::default(), Backend::Qemu).unwrap();
        for (agent, extends_image, format) in [
            (AgentState::Absent, false, 2),
            (AgentState::Absent, true, 3),
            (AgentState::Running, false, 4),
            (AgentState::CannotRun, true, 4),
        ] {
            record.spec.kernel.extends_image = extends_image;
            record.set_agent(agent);
            assert_eq!(record.format, format);
            record.write(&member).unwrap();
            assert_eq!(VmRecord::read(&member).unwrap().as_ref(), Some(&record));
        }
    }

    #[test]
    fn absent_damaged_and_newer_records_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        assert!(VmRecord::read(&MemberPaths::at(dir.path().to_owned())).unwrap().is_none());
        std::fs::write(dir.path().join("config.json"), "{").unwrap();
        assert_eq!(
            VmRecord::read(&MemberPaths::at(dir.path().to_owned())).unwrap_err().kind(),
            ErrorKind::StateRoot
        );
        let newer = SAMPLE.replace("\"format\": 2", "\"format\": 99");
        std::fs::write(dir.path().join("config.json"), newer).unwrap();
        let error = VmRecord::read(&MemberPaths::at(dir.path().to_owned())).unwrap_err();
        assert!(error.report().contains("newer release"));
    }

    #[test]
    fn a_changed_image_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("i.raw");
        std::fs::write(&image, b"12345").unwrap();
        let mut record: VmRecord = serde_json::from_str(SAMPLE).unwrap();
        record.image_path = image.clone();
        record.image_stamp = ImageStamp::of(&image).unwrap();
        record.check_image().unwrap();
        std::fs::write(&image, b"123456").unwrap();
        assert_eq!(record.check_image().unwrap_err().kind(), ErrorKind::ImageUnreadable);
    }
}
