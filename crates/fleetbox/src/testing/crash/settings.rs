//! The settings for mounting and checking a crash state, and their conversion to and from a stored finding.
//!
//! A crash state is a disk that a power cut could leave, and a finding is a state that has failed the user's check.
//! These settings are separate from the other settings of a crash test because a replay needs them too, long after the
//! test.

use std::time::Duration;

use crate::api::vm::container::VOLUMES_DIR;
use crate::model::crash::{CrashState, FindingRecord, RecordingId};

/// Which directory of the guest the recorded disk provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DiskRole {
    /// An empty `/data`.
    Empty,
    /// A program's existing data directory, whose files are copied to the disk.
    Directory(String),
    /// The volumes of the VM's container, which may only run while the disk is mounted.
    ContainerVolumes,
}

impl DiskRole {
    /// Infers the role from the mount point, which is all that the public API and a stored finding provide.
    pub(super) fn for_mount_point(mount_point: String) -> Self {
        if mount_point == VOLUMES_DIR {
            Self::ContainerVolumes
        } else {
            Self::Directory(mount_point)
        }
    }

    pub(super) fn mount_point(&self) -> &str {
        match self {
            Self::Empty => "/data",
            Self::Directory(path) => path,
            Self::ContainerVolumes => VOLUMES_DIR,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct CheckSettings {
    pub file_system: String,
    pub disk_role: DiskRole,
    pub mount_options: String,
    /// The check, if it is a shell command.
    pub check_command: Option<String>,
    /// Patterns of the health problems that do not fail a state.
    pub allowed_health: Vec<String>,
    pub check_timeout: Duration,
    pub real_boots: bool,
}

impl CheckSettings {
    pub(super) fn from_finding(finding: FindingRecord) -> Self {
        Self {
            file_system: finding.file_system,
            disk_role: finding.mount_point.map_or(DiskRole::Empty, DiskRole::for_mount_point),
            mount_options: finding.mount_options,
            check_command: finding.check,
            allowed_health: finding.allowed,
            check_timeout: finding.check_timeout,
            real_boots: finding.real_boots,
        }
    }

    /// Builds the stored record of a state that fails with these settings. The caller adds its causes and its fault.
    pub(super) fn into_finding(self, recording: RecordingId, state: CrashState) -> FindingRecord {
        // A stored `/data` would be read back as an existing `Directory`, so `Empty` is stored as no mount point.
        let mount_point = match self.disk_role {
            DiskRole::Empty => None,
            _ => Some(self.mount_point().to_owned()),
        };
        FindingRecord {
            format: FindingRecord::FORMAT,
            state,
            model: recording.model,
            recording: recording.number,
            mount_point,
            file_system: self.file_system,
            mount_options: self.mount_options,
            check: self.check_command,
            allowed: self.allowed_health,
            check_timeout: self.check_timeout,
            real_boots: self.real_boots,
            causes: Vec::new(),
            fault: None,
            others: Vec::new(),
        }
    }

    pub(super) fn mount_point(&self) -> &str {
        self.disk_role.mount_point()
    }
}
