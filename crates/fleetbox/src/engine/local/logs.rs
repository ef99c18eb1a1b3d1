//! The local engine's operations for logs and consoles.

use super::LocalEngine;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::base::outcome::boot::BootReport;
use crate::engine::answer::LogPiece;
use crate::engine::launch::ready;
use crate::engine::{diagnose, session};
use crate::model::record::VmId;
use crate::model::request::LogKind;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEntry;
use crate::store::{logs, timeline};

const PIECE_BYTES_MAX: u64 = 1 << 20;

impl LocalEngine {
    /// Reads a piece of a log.
    pub(in crate::engine) async fn log(
        &self,
        vm: VmId,
        log: LogKind,
        offset: u64,
        bytes_max: u64,
    ) -> Result<LogPiece> {
        let path = self.paths.log(&vm, log);
        // `logs::from` advances `end` to the next piece. If the log was started afresh, it reads from the beginning.
        let mut end = offset;
        let bytes = logs::from(&path, &mut end, bytes_max.min(PIECE_BYTES_MAX))
            .map_err(|e| Error::io("read", &path, e))?;
        Ok(LogPiece { bytes, end })
    }

    /// The size of a log in bytes, or 0 if there is none.
    pub(in crate::engine) async fn log_length(&self, vm: VmId, log: LogKind) -> Result<u64> {
        Ok(self.paths.log(&vm, log).metadata().map_or(0, |file| file.len()))
    }

    /// The last lines of the console.
    pub(in crate::engine) async fn console_tail(&self, vm: VmId) -> Result<String> {
        Ok(logs::tail(&self.paths.member(&vm).console()))
    }

    /// How far the boot got, according to the console.
    pub(in crate::engine) async fn boot_report(&self, vm: VmId) -> Result<BootReport> {
        diagnose::report(&self.paths.member(&vm).console())
    }

    /// Reports the stages of a reboot as progress events. Returns when the reboot has taken too long, and fails as soon
    /// as it is clear that the guest will not come back. The caller cancels this once the guest is back. `is_reset`
    /// means that the guest does not shut down first.
    pub(in crate::engine) async fn follow_reboot(&self, vm: VmId, is_reset: bool) -> Result<()> {
        let console = self.paths.member(&vm).console();
        let (record, session) = session::record_and_session(&self.paths, &vm, None)?;
        let progress = self.progress();
        // The first future reports the stages and ends at the timeout, which the caller turns into its own error. The
        // second only ends if the boot is over and the guest still refuses logins.
        tokio::select! {
            () = diagnose::follow_reboot(&console, &progress, env::boot_timeout()?, is_reset) => Ok(()),
            error = ready::wait_for_failed_reboot(&record, &session, &console) => Err(error),
        }
    }

    /// The boots and faults of a cluster, in order.
    pub(in crate::engine) async fn timeline(&self, cluster: Name) -> Result<Vec<TimelineEntry>> {
        timeline::read(&self.paths.cluster(&cluster))
    }
}
