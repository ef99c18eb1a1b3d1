//! Owns the option of a [`VmBuilder`] for a container. `api::container` starts it.

use std::sync::Arc;

use super::VmBuilder;
use crate::api::container::Container;

impl VmBuilder {
    /// Runs a container in the VM, given as a [`Container`] or as its image. A VM has at most one. The start returns
    /// once the container is healthy, and [`Vm::container`](crate::Vm::container) then gives access to it.
    ///
    /// This makes the start [warm](VmBuilder::warm), unless you turn that off. The first start loads the image and
    /// saves the VM with its running container. Later starts fork that snapshot, until the image's contents, a copied
    /// file or a setting changes. If the VM's image has no podman, the guest installs it with its package manager.
    ///
    /// The start fails up front if the image cannot be found, is damaged or is for another architecture. It fails with
    /// [`ErrorKind::WaitFailed`](crate::ErrorKind::WaitFailed) or [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut),
    /// and shows the container's log, if the container exits or does not become healthy. A new VM is then deleted.
    /// Starting an existing VM that has a different container fails with
    /// [`ErrorKind::Conflict`](crate::ErrorKind::Conflict).
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// let vm = fleetbox::Vm::builder("cache").container("redis:8").start().await?;
    /// vm.wait(fleetbox::wait::port(6379)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn container(self, container: impl Into<Container>) -> Self {
        let builder = Self { container: Some(Arc::new(container.into())), ..self };
        if builder.is_origin_given { builder } else { builder.warm(true) }
    }

    pub(crate) fn container_spec(&self) -> Option<&Container> {
        self.container.as_deref()
    }
}
