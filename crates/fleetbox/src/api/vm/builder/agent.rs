//! The [`VmBuilder`] options for the guest agent, the root process that runs commands in a guest without SSH: whether
//! the VM has one, and whether its handle uses it.

use super::VmBuilder;
use crate::base::error::Result;
use crate::model::agent::Via;

impl VmBuilder {
    /// Chooses how the handle's commands and copies reach the guest. Default: `FLEETBOX_VIA` if set, otherwise
    /// [`Via::Ssh`]. The forks of a snapshot that you have just saved through the agent use the agent too.
    ///
    /// With [`Via::Agent`], the start also succeeds if the guest refuses logins or ends its boot in emergency mode, and
    /// a fork is ready sooner because it needs no login. The start fails up front with
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported) if the VM has no agent. See
    /// [`Vm::via`](crate::Vm::via).
    pub fn via(self, via: Via) -> Self {
        Self { via: Some(via), ..self }
    }

    /// Creates the VM without the guest agent, its process and its hidden NIC. Default: `false`.
    ///
    /// Health checks, waits, snapshots and faults then use SSH and sudo, so a test must leave those working.
    pub fn no_agent(self, no_agent: bool) -> Self {
        self.add_option("no_agent", move |spec| spec.no_agent = no_agent)
    }

    /// Like [`VmBuilder::via`], but an explicit choice takes precedence.
    pub(crate) fn default_via(self, via: Option<Via>) -> Self {
        Self { via: self.via.or(via), ..self }
    }

    /// Declares that the snapshot to restore is known to accept SSH logins, because a login was tried just before it
    /// was saved. The restore then skips its own login, and only waits for the agent.
    pub(crate) fn trusting_login(self) -> Self {
        Self { trusts_login: true, ..self }
    }

    /// Returns the builder's choice of SSH or the agent or, if it has none, the default from `FLEETBOX_VIA`.
    pub(crate) fn chosen_via(&self) -> Result<Via> {
        match self.via {
            Some(via) => Ok(via),
            None => Via::from_env(),
        }
    }
}
