//! [`LocalEngine`], which works on a state directory of this host. The submodules contain its operations.
#![expect(
    clippy::unused_async,
    reason = "every operation is async, because a remote one has to be"
)]

mod host;
mod images;
mod logs;
mod snapshots;
mod test_support;
mod vms;

use std::path::Path;

use super::ssh_config::ssh_config;
use crate::base::env;
use crate::base::progress::{Listeners, ProgressSink};
use crate::control::client::Client;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::ssh::keys::KeyKind;
use crate::store::paths::Paths;

#[derive(Clone)]
pub(crate) struct LocalEngine {
    pub(super) paths: Paths,
    pub(super) listeners: Listeners,
}

impl LocalEngine {
    /// The receiver of events for an operation on a single VM.
    fn progress(&self) -> ProgressSink {
        // There is one listener for each VM of the call, so a single VM has the first.
        self.listeners.of(0)
    }

    /// A client for the cluster's holder, the process that runs its VMs.
    pub(super) fn client(&self, cluster: &Name) -> Client {
        Client::new(self.paths.cluster(cluster).socket())
    }

    /// The VM's entry for the OpenSSH client. Its proxy command runs the `fleetbox` executable, and sets
    /// `FLEETBOX_HOME` itself, because the client may run with any environment.
    pub(super) fn ssh_config(&self, record: &VmRecord, fleetbox: &Path) -> String {
        let identity = self.paths.key(KeyKind::of(&record.host_key).name());
        let known_hosts = self.paths.member(&record.id()).known_hosts();
        ssh_config(record, [&identity, &known_hosts, fleetbox], (env::HOME, self.paths.root()))
    }
}
