//! Owns the evidence about a [`Vm`] for someone who investigates a failure: logs and properties. It must not ask
//! the guest.

use super::Vm;
use crate::base::error::Result;
use crate::base::untrusted::credentials::without_credentials;
use crate::control::message::MemberAction;
use crate::engine::answer::LogPiece;
use crate::model::request::LogKind;

impl Vm {
    /// Keeps the VM running after its last handle is gone, as if it had been started
    /// [detached](crate::VmBuilder::detached). It then runs until you stop it. Does nothing if the VM is already
    /// detached.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.detach().await?;
    /// println!("inspect it with: fleetbox ssh {}", vm.name());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn detach(&self) -> Result<()> {
        self.engine().keep_disk(self.id()).await.map_err(|e| self.mine(e))?;
        self.act(MemberAction::Detach).await
    }

    /// Makes the VM and this handle behave as if the VM had been started detached.
    pub(crate) async fn become_detached(&self) -> Result<()> {
        self.inner.detached.store(true, std::sync::atomic::Ordering::Relaxed);
        self.act(MemberAction::Detach).await
    }

    pub(crate) async fn log_length(&self, log: LogKind) -> Result<u64> {
        self.engine().log_length(self.id(), log).await.map_err(|e| self.mine(e))
    }

    /// The next bytes of a log, at most `max`; moves the offset behind them. A log that is shorter than the offset was started
    /// again, and is read from its beginning.
    pub(crate) async fn log(&self, log: LogKind, offset: &mut u64, max: u64) -> Result<Vec<u8>> {
        let piece = self.engine().log(self.id(), log, *offset, max).await;
        let LogPiece { bytes, end } = piece.map_err(|e| self.mine(e))?;
        *offset = end;
        Ok(bytes)
    }

    pub(crate) async fn log_end(&self, log: LogKind, bytes_max: u64) -> Result<Vec<u8>> {
        let (mut offset, mut all) =
            (self.log_length(log).await?.saturating_sub(bytes_max), Vec::new());
        loop {
            let bytes = self.log(log, &mut offset, bytes_max - all.len() as u64).await?;
            all.extend_from_slice(&bytes);
            if bytes.is_empty() || all.len() as u64 >= bytes_max {
                return Ok(all);
            }
        }
    }

    /// The console's last lines, for an error.
    pub(crate) async fn console_tail(&self) -> String {
        self.engine().console_tail(self.id()).await.unwrap_or_else(|e| format!("(no console: {e})"))
    }

    /// The properties that the VM was created with.
    pub(crate) fn facts(&self) -> Vec<(&'static str, String)> {
        let record = &self.inner.record;
        vec![
            ("name", record.name.to_string()),
            ("image", without_credentials(&record.spec.image).into_owned()),
            ("digest", record.image_digest.clone()),
            ("backend", record.backend.to_string()),
            ("arch", record.spec.arch.to_string()),
            ("cpus", record.spec.cpus.to_string()),
            ("memory MiB", record.spec.memory_mib.to_string()),
            ("disk GiB", record.spec.disk_gib.to_string()),
            ("address", record.address.to_string()),
        ]
    }
}
