//! Implements [`VmBuilder::container`].
//!
//! `api` is a lower layer and cannot import this module. A builder therefore stores its container as an opaque
//! [`Payload`], and lets that payload perform the start.

use std::any::Any;

use futures_util::future::BoxFuture;

use super::{Container, launch};
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::api::vm::builder::payload::{Payload, StartGroup};
use crate::base::error::Result;
use crate::engine::Engine;

impl Payload for Container {
    fn start<'a>(
        &self,
        engine: &'a Engine,
        group: &'a StartGroup,
        members: &'a [VmBuilder],
    ) -> BoxFuture<'a, Result<Vec<Vm>>> {
        // One payload starts the whole group. `self` is unused because `launch` reads each member's own container from
        // its builder.
        launch::start(engine, group, members)
    }
}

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
        self.with_payload(container.into())
    }

    /// Returns the container that was set with [`VmBuilder::container`], if any.
    pub(crate) fn container_spec(&self) -> Option<&Container> {
        let payload = self.payload()? as &dyn Any;
        payload.downcast_ref()
    }
}
