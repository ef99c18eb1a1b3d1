//! How a crash test mounts and checks a state, and how that is stored with a finding.

use std::time::Duration;

use crate::api::vm::container::VOLUMES_DIR;
use crate::model::crash::{CrashState, FindingRecord, RecordingId};

/// What the recorded disk stands for in the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DiskRole {
    /// An empty `/data`.
    Empty,
    /// A program's own directory, whose files it takes over.
    Directory(String),
    /// The volumes of the VM's container, which may only run while the disk is mounted.
    ContainerVolumes,
}

impl DiskRole {
    /// The API and stored findings name only the mount point.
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

    /// The record of a state that fails with these settings.
    pub(super) fn into_finding(self, recording: RecordingId, state: CrashState) -> FindingRecord {
        FindingRecord {
            format: FindingRecord::FORMAT,
            state,
            model: recording.model,
            recording: recording.number,
            mount_point: (self.disk_role != DiskRole::Empty).then(|| self.mount_point().to_owned()),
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
