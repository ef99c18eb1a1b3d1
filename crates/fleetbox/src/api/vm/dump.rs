//! [`Vm::dump_memory`], which saves a guest's memory for a kernel debugger.
//!
//! This process creates the file, and passes its descriptor to the holder (the process that runs the VM), which has the
//! VMM fill it. Nothing here reads the dump.
//!
//! A path would not do, because the VMM runs in a sandbox that only contains the files that it was started with.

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
        self.require_capability("dump memory", |can| can.debug)?;
        let path = path.as_ref();
        let write_error = |e| self.label_error(Error::io("write", path, e));
        // The final rename would replace a device or a pipe, rather than write to it.
        if path.metadata().is_ok_and(|existing| !existing.is_file()) {
            return Err(write_error(std::io::Error::other("it is not a regular file")));
        }

        // Dump into a temporary file in the same directory, so that `path` only ever contains a complete dump. Under
        // sudo, the file is created and renamed with the rights of the invoking user.
        let create = || tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path));
        let file = user::as_invoking(create).flatten().map_err(write_error)?;
        let dumped = self.inner.client.dump_memory(&self.inner.record.name, file.as_fd()).await;
        dumped.map_err(|e| self.label_error(e))?;

        let rename = || file.persist(path).map(drop).map_err(|e| e.error);
        user::as_invoking(rename).flatten().map_err(write_error)
    }
}
