//! Lets a higher layer take over the start of a VM or cluster. Containers are the only user.
//!
//! `VmBuilder::start` must not return until the VM's container runs, but `api` may not import the `container` layer,
//! which is built on top of it. So that layer stores a [`Payload`] in the builder, and the start calls it.

use std::any::Any;
use std::fmt::Debug;

use futures_util::future::BoxFuture;

use super::VmBuilder;
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::engine::Engine;
use crate::model::spec::Name;

/// Whether the caller is starting a single VM or a cluster. `boots_at_once` limits how many members boot concurrently,
/// and `None` leaves that to the host.
pub(crate) enum StartGroup {
    Alone,
    Cluster { name: Name, boots_at_once: Option<usize> },
}

/// Something that must run in a VM before its start returns.
pub(crate) trait Payload: Any + Debug + Send + Sync {
    /// Starts all members and their payloads. Payloads may depend on each other, so this is called only once, on the
    /// first payload, which finds the others in `members`.
    fn start<'a>(
        &self,
        engine: &'a Engine,
        group: &'a StartGroup,
        members: &'a [VmBuilder],
    ) -> BoxFuture<'a, Result<Vec<Vm>>>;
}

impl VmBuilder {
    /// Sets the payload. This also makes the start *warm*, so that it restores a cached snapshot instead of booting,
    /// unless the caller has already chosen how the VM starts.
    pub(crate) fn with_payload(self, payload: impl Payload) -> Self {
        let builder = Self { payload: Some(std::sync::Arc::new(payload)), ..self };
        if builder.is_origin_chosen { builder } else { builder.warm(true) }
    }

    pub(crate) fn payload(&self) -> Option<&dyn Payload> {
        self.payload.as_deref()
    }
}
