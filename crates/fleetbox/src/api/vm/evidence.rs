//! Owns the evidence about a [`Vm`] for someone who investigates a failure: logs and properties. It must not ask
//! the guest.

use std::path::Path;

use super::Vm;
use crate::base::error::{Error, Result};
use crate::base::untrusted::credentials::without_credentials;
use crate::control::message::MemberAction;
use crate::store::optional;

impl Vm {
    /// Keeps the VM running when no handle holds it any more, as if it had been started
    /// [detached](crate::VmBuilder::detached). It then runs until it is stopped. Does nothing if the VM is detached
    /// already.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning).
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.detach().await?;
    /// println!("look into it: fleetbox ssh {}", vm.name());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn detach(&self) -> Result<()> {
        // A VM whose start was given up would lose its disk when it is stopped.
        optional::remove_file(&self.member().unfinished()).map_err(|e| self.mine(e))?;
        self.act(MemberAction::Detach).await
    }

    /// The last bytes of the VM's console.
    pub(crate) fn console_end(&self, bytes_max: u64) -> Result<Vec<u8>> {
        self.end_of(&self.member().console(), bytes_max)
    }

    /// The end of the monitor's log. The log begins with the monitor's command line.
    pub(crate) fn monitor_log(&self, bytes_max: u64) -> Result<Vec<u8>> {
        self.end_of(&self.member().vmm_log(), bytes_max)
    }

    /// The end of the holder's log.
    pub(crate) fn holder_log(&self, bytes_max: u64) -> Result<Vec<u8>> {
        self.end_of(&self.inner.cluster.holder_log(), bytes_max)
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

    fn end_of(&self, path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
        crate::store::logs::end(path, bytes_max).map_err(|e| self.mine(Error::io("read", path, e)))
    }
}
