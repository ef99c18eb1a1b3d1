//! Owns [`Vm::dump_memory`]. It must not read the dump.

use std::os::fd::AsFd;
use std::path::Path;

use super::Vm;
use crate::base::error::{Error, Result};
use crate::sys::user;

impl Vm {
    /// Writes the guest's memory and registers to a file, as an ELF core for `crash` and `drgn`. This also works after a
    /// panic of the kernel. The guest stands still meanwhile. The file is as large as the memory, only its owner can read
    /// it, and it appears whole or not at all. A kernel at a random address needs `CONFIG_FW_CFG_SYSFS` to tell where it is.
    ///
    /// # Errors
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) before any work if the backend lacks
    /// [`Capability::Debug`](crate::Capability); [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning);
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the file cannot be written.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.dump_memory("target/vmcore").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn dump_memory(&self, path: impl AsRef<Path>) -> Result<()> {
        self.able("dump memory", |can| can.debug)?;
        let path = path.as_ref();
        let failed = |e| self.mine(Error::io("write", path, e));
        // A device or a pipe must not be replaced.
        if path.metadata().is_ok_and(|there| !there.is_file()) {
            return Err(failed(std::io::Error::other("it is not a regular file")));
        }
        let make = || tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path));
        let file = user::as_invoking(make).flatten().map_err(failed)?;
        let dumped = self.inner.client.dump_memory(&self.inner.record.name, file.as_fd()).await;
        dumped.map_err(|e| self.mine(e))?;
        user::as_invoking(|| file.persist(path).map(drop).map_err(|e| e.error))
            .flatten()
            .map_err(failed)
    }
}
