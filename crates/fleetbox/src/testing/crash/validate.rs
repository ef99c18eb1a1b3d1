//! Validates the settings of a [`CrashTest`], so that a mistake is reported before the test touches the VM.

use std::ops::RangeInclusive;

use super::settings::DiskRole;
use super::{CrashTest, DISK_NAME, FORKS_MAX, FileSystem, SUBSETS_MAX};
use crate::api::health::check::AllowedHealth;
use crate::base::error::{Error, Result};
use crate::model::crash::{CrashModel, check_mount_point, recording_bytes};
use crate::model::disk::Disk;
use crate::model::impairment::DiskImpairment;

impl CrashTest {
    /// Validates the settings without running the test. [`CrashTest::run_all`] does this automatically.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if a setting is invalid.
    pub fn validate(&self) -> Result<()> {
        validate_count("subsets", self.subsets, &(0..=SUBSETS_MAX))?;
        validate_count("forks", self.forks, &(1..=FORKS_MAX))?;
        if self.states_max == 0 || self.time_max.is_zero() {
            return Err(Error::refused(
                "a budget of zero would check no crash state",
                "raise the budget",
            ));
        }
        self.validate_models()?;
        self.validate_modes()?;

        if let DiskRole::Directory(path) = &self.disk_role {
            check_mount_point(path)?;
        }
        for path in &self.allowed_outside {
            if !path.starts_with('/') || path.contains('\0') {
                return Err(Error::refused(
                    format!("cannot allow writes to {path:?}"),
                    "use an absolute path in the guest",
                ));
            }
        }

        // The remaining settings are passed on to other modules, so this runs their validation in advance.
        if self.flush_delay.is_some() {
            crate::api::vm::disk::check(&DiskImpairment {
                flush_delay: self.flush_delay,
                ..DiskImpairment::default()
            })?;
        }
        recording_bytes(self.limit_mib)?;
        crate::model::disk::check(&[Disk::blank(DISK_NAME, &self.size)])?;
        AllowedHealth::new(&self.allowed_health)?;
        Ok(())
    }

    fn validate_models(&self) -> Result<()> {
        let models = self.chosen_models();
        if models.is_empty() {
            return Err(Error::refused("the crash test has no model", "choose at least one"));
        }
        if self.runs_once && models.len() > 1 {
            return Err(Error::refused(
                "`CrashTest::run` can record only one model",
                "use `CrashTest::run_all`",
            ));
        }
        if models.contains(&CrashModel::Portable) && self.file_system != FileSystem::Ext4 {
            return Err(Error::refused(
                format!("the portable model does not work on {}", self.file_system),
                "use ext4; this model works by turning off ext4's safeguards",
            ));
        }
        Ok(())
    }

    fn validate_modes(&self) -> Result<()> {
        if self.faults_max == 0 || self.recoveries_max == 0 {
            return Err(Error::refused(
                "a budget of zero would test no fault or recovery",
                "raise the budget",
            ));
        }
        if self.runs_once && !self.io_faults.is_empty() {
            let message = "I/O errors need a workload that can run many times";
            return Err(Error::refused(message, "use `CrashTest::run_all`"));
        }
        Ok(())
    }
}

fn validate_count(setting: &str, count: usize, allowed: &RangeInclusive<usize>) -> Result<()> {
    if allowed.contains(&count) {
        return Ok(());
    }
    Err(Error::refused(
        format!("a crash test cannot have {count} {setting}"),
        format!("use a value from {} to {}", allowed.start(), allowed.end()),
    ))
}
