//! The seam through which a higher layer takes over a start. Containers are its only user.

use std::any::Any;
use std::fmt::Debug;

use futures_util::future::BoxFuture;

use super::VmBuilder;
use crate::api::vm::Vm;
use crate::base::error::Result;
use crate::engine::Engine;
use crate::model::spec::Name;

/// How the caller starts the VMs.
pub(crate) enum StartGroup {
    Alone,
    Cluster { name: Name, boots_at_once: Option<usize> },
}

/// Something that must run in a VM before its start returns.
pub(crate) trait Payload: Any + Debug + Send + Sync {
    /// Starts all members with their payloads, which may depend on each other. Only the first payload is called.
    fn start<'a>(
        &self,
        engine: &'a Engine,
        group: &'a StartGroup,
        members: &'a [VmBuilder],
    ) -> BoxFuture<'a, Result<Vec<Vm>>>;
}

impl VmBuilder {
    /// Also makes the start warm, unless the caller has chosen otherwise.
    pub(crate) fn with_payload(self, payload: impl Payload) -> Self {
        let builder = Self { payload: Some(std::sync::Arc::new(payload)), ..self };
        if builder.is_origin_chosen { builder } else { builder.warm(true) }
    }

    pub(crate) fn payload(&self) -> Option<&dyn Payload> {
        self.payload.as_deref()
    }
}
