//! Reads, writes and lists the records of VMs. A record, `config.json`, contains the settings that a VM was created
//! with.
//!
//! There is no index: a VM exists if its directory contains a record, and listing VMs means walking those directories.
//! A record does not say whether the VM is running. Only the cluster's *holder*, the background process that runs its
//! VMs, knows that.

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

/// The formats of a VM record. Releases are named by their commit.
///
/// 1. Written by 1d7dc80, which lacked some fields (see [`upgrade`]), and by 0d87953, in the same form as format 2.
/// 2. The basic current form.
/// 3. Marks a record that contains `extends_image`, so that a release without that field asks for an update instead of
///    calling the record damaged. Release 3873237e still wrote the field into records of format 2.
/// 4. Marks a record that contains `agent` or `no_agent`, for the same reason.
pub(super) const FORMAT: Format =
    Format { field: "format", newest: 4, kind: ErrorKind::StateRoot, upgrade };

/// The oldest format that can describe this VM. Always writing the newest would not work: the VM may join a cluster
/// whose holder is from an earlier release, and that holder must be able to read its record.
fn format_for(spec: &VmSpec, agent: AgentState) -> u32 {
    // A VM has a control NIC, the guest agent's hidden link to the host, in every agent state but `Absent`.
    if spec.no_agent || agent.has_nic() {
        4
    } else if spec.kernel.extends_image {
        3
    } else {
        2
    }
}

/// Adds the fields that a record of format 1 may lack. The format number stays 1, so that a holder from 0d87953 that is
/// still running the VM can read the record after it has been written back.
pub(super) fn upgrade(format_number: u32, record: &mut Value) {
    if format_number > 1 {
        return;
    }
    // Under 1d7dc80, a guest could reach every port on the host's loopback, and could forge other senders' addresses.
    // The defaults for `host_ports` and `allow_foreign_senders` deliberately close both holes, even for those VMs.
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
    /// Reads the size and modification time of the file at `path`. A VM that boots without an image has an empty path,
    /// and gets an empty stamp.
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
        let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            size_bytes: metadata.len(),
            modified_ns: u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX),
        })
    }
}

impl VmRecord {
    /// A record for a hypothetical VM with this spec, as the first member of a cluster. Its name, image and keys are
    /// placeholders. It is the template for real records, and lets code examine a VM's configuration before the VM
    /// exists.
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

    /// Changes the state of the guest agent, and updates the format number, which depends on it.
    pub(crate) fn set_agent(&mut self, agent: AgentState) {
        self.agent = agent;
        self.format = format_for(&self.spec, agent);
    }

    /// Reads the record in a member's directory, or returns `None` if there is none.
    pub(crate) fn read(member: &MemberPaths) -> Result<Option<Self>> {
        let name = member.dir().file_name().unwrap_or_default().to_string_lossy();
        let mut result = FORMAT.read::<Self>(&member.config(), &format!("fleetbox rm {name}"));
        match &mut result {
            Ok(Some(record)) => {
                moved::relocate_image(
                    member.state_dir(),
                    &mut record.image_path,
                    &record.image_stamp,
                );
            }
            // A record that is missing or unreadable may belong to the Go fleetbox, a separate tool that uses the same
            // state directory. Such a VM must be neither replaced nor reported as damaged, so it gets an error of its
            // own.
            _ => go_tool::refuse(member)?,
        }
        result.map_err(|e| e.vm(name))
    }

    pub(crate) fn write(&self, member: &MemberPaths) -> Result<()> {
        write_json(&member.config(), self)
    }

    /// Returns an error if the image has changed since the VM was created. The VM's disk is an overlay on the image, so
    /// the guest would read garbage.
    pub(crate) fn check_image(&self) -> Result<()> {
        self.check_base_image().map_err(|e| {
            e.vm(self.name.as_str())
                .hint(format!("run `fleetbox rm {}`, then start it again", self.name))
        })
    }

    /// Like [`VmRecord::check_image`], but the error does not name the VM, so it also suits a snapshot.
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

/// The members of a cluster, sorted by name, without the VMs of the Go fleetbox. An unreadable record only makes that
/// member an error.
pub(crate) fn members(cluster: &ClusterPaths) -> Result<Vec<Result<VmRecord>>> {
    let mut members = Vec::new();
    for name in subdirectory_names(cluster.dir())? {
        let member = cluster.member(&name);
        match VmRecord::read(&member) {
            Ok(Some(record)) => members.push(Ok(record)),
            Err(e) if !go_tool::owns(&member) => members.push(Err(e)),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(members)
}

/// The member indices that are in use in a cluster. An index determines the member's address.
///
/// # Errors
/// If a record is so damaged that its index is unknown, because a new member might then get that VM's address.
pub(crate) fn indices(cluster: &ClusterPaths) -> Result<Vec<usize>> {
    #[derive(Deserialize)]
    struct Indexed {
        index: usize,
    }

    let mut indices = Vec::new();
    for name in subdirectory_names(cluster.dir())? {
        let member = cluster.member(&name);
        // Read only the index, so that a record which is otherwise unusable, such as a newer one, still reserves it.
        match optional::read_json(&member.config()) {
            Some(Indexed { index }) => indices.push(index),
            // The full read distinguishes a missing record from a damaged one, and produces the error for the latter.
            None => indices.extend(VmRecord::read(&member)?.map(|record| record.index)),
        }
    }
    Ok(indices)
}

/// The VMs of all clusters. An unreadable record becomes an error that names its VM.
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
    // If a file is in the place of the state directory, the list is empty. A start will report the problem.
    subdirectory_names(&paths.clusters())
}

/// The sorted subdirectories of `dir` whose names are valid for a cluster or a VM.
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
