//! The options of a [`VmBuilder`] that concern the guest agent.

use super::VmBuilder;
use crate::base::error::Result;
use crate::model::agent::Via;

impl VmBuilder {
    /// Chooses how the handle's commands and copies reach the guest. Default: `FLEETBOX_VIA` if set, otherwise
    /// [`Via::Ssh`]. The forks of a snapshot that you have just saved through the agent use the agent too.
    ///
    /// With [`Via::Agent`], the start also succeeds if the guest refuses logins or ends its boot in emergency mode, and a
    /// fork is ready sooner because it needs no login. The start fails up front with
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) if the VM has no agent. See [`Vm::via`](crate::Vm::via).
    pub fn via(self, via: Via) -> Self {
        Self { via: Some(via), ..self }
    }

    /// Creates the VM without the guest agent, its process and its hidden NIC. Default: `false`.
    ///
    /// Health checks, waits, snapshots and faults then use SSH and sudo, so a test must leave those working.
    pub fn no_agent(self, no_agent: bool) -> Self {
        self.add_option("no_agent", move |spec| spec.no_agent = no_agent)
    }

    /// Chooses SSH or the agent, unless the caller does.
    pub(crate) fn default_via(self, via: Option<Via>) -> Self {
        Self { via: self.via.or(via), ..self }
    }

    /// For a fork whose snapshot is known to accept logins. A restore then only waits for the agent.
    pub(crate) fn trusting_login(self) -> Self {
        Self { trusts_login: true, ..self }
    }

    pub(crate) fn chosen_via(&self) -> Result<Via> {
        self.via.map_or_else(Via::from_env, Ok)
    }
}
