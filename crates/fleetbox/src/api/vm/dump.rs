//! Owns [`Vm::dump_memory`]. It must not read the dump.

use std::os::fd::AsFd;
use std::path::Path;

use super::Vm;
use crate::base::error::{Error, Result};
use crate::sys::user;

impl Vm {
    /// Dumps guest memory and registers to an ELF core file for `crash` and `drgn`. This also works after a kernel
    /// panic.
    ///
    /// The guest is paused during the dump. The file is as large as guest memory, is readable only by its owner, and is
    /// created atomically. A kernel with KASLR needs `CONFIG_FW_CFG_SYSFS` to report its address.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) if the backend lacks
    ///   [`Capability::Debug`](crate::Capability) (checked up front).
    /// - [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
    /// - [`ErrorKind::Io`](crate::ErrorKind::Io) if the file cannot be written.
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
