//! Owns the order of the framework's calls: which of them make a boot, a reset or a restore, and which are allowed in a
//! VM's state. It must not know how a call travels.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::model::vz::{VzCall, VzConfiguration};

/// Whatever carries out the framework's calls.
pub(super) trait Framework: Send + Sync {
    /// Returns the VM's identifier for [`VzCall::Create`], and no bytes for other calls.
    fn call(&self, call: VzCall) -> impl Future<Output = io::Result<Vec<u8>>> + Send;
}

/// The framework restores a state only into a VM that has these of the saved one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VzHardware {
    pub identifier: Vec<u8>,
    pub macs: Vec<String>,
}

/// One VM. Calls of several tasks do not mix.
pub(super) struct VzDriver<F> {
    framework: F,
    /// The VM as it boots.
    configuration: VzConfiguration,
    state: Mutex<DriverState>,
}

#[derive(Default)]
struct DriverState {
    hardware: VzHardware,
    paused: bool,
}

impl<F: Framework> VzDriver<F> {
    pub(super) fn new(framework: F, configuration: VzConfiguration) -> Self {
        Self { framework, configuration, state: Mutex::default() }
    }

    pub(super) async fn boot(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        *state = self.create(self.configuration.clone()).await?;
        self.call(VzCall::Start).await
    }

    /// Runs the VM from a saved state. Its NICs have the saved addresses until a reset; the guest sets others.
    pub(super) async fn restore(&self, saved: VzHardware, file: &Path) -> io::Result<()> {
        let mut state = self.state.lock().await;
        if saved.macs.len() != self.configuration.nics.len() {
            return Err(io::Error::other("the saved VM has different NICs"));
        }
        let mut configuration =
            VzConfiguration { identifier: saved.identifier, ..self.configuration.clone() };
        configuration.nics.iter_mut().zip(saved.macs).for_each(|(nic, mac)| nic.mac = mac);
        *state = self.create(configuration).await?;
        self.call(VzCall::Restore { file: file.to_owned() }).await?;
        self.call(VzCall::Resume).await
    }

    /// The framework has no reset button. The VM is made again, so that a fork boots with its own addresses.
    pub(super) async fn reset(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        match self.call(VzCall::Stop).await {
            Err(e) if e.kind() == io::ErrorKind::TimedOut => return Err(e),
            // A guest that reboots may have stopped the VM already.
            Err(e) => log::debug!("cannot stop a VM for its reset: {e}"),
            Ok(()) => {}
        }
        let identifier = state.hardware.identifier.clone();
        *state = self.create(VzConfiguration { identifier, ..self.configuration.clone() }).await?;
        self.call(VzCall::Start).await
    }

    /// Tells the VMM to exit if its VM is still stopped when no reset is under way. Returns whether it did.
    pub(super) async fn exit_if(&self, is_stopped: impl FnOnce() -> bool) -> bool {
        let _state = self.state.lock().await;
        // The VMM's exit is the call's error.
        is_stopped() && self.call(VzCall::Exit).await.is_err()
    }

    /// Does nothing to a paused VM, for which the framework refuses the call.
    pub(super) async fn power_button(&self) -> io::Result<()> {
        let state = self.state.lock().await;
        if state.paused { Ok(()) } else { self.call(VzCall::RequestStop).await }
    }

    pub(super) async fn set_paused(&self, paused: bool) -> io::Result<()> {
        let mut state = self.state.lock().await;
        if state.paused != paused {
            self.call(if paused { VzCall::Pause } else { VzCall::Resume }).await?;
            state.paused = paused;
        }
        Ok(())
    }

    pub(super) async fn set_balloon(&self, mib: u32) -> io::Result<()> {
        let _state = self.state.lock().await;
        let left_bytes = self.configuration.memory_bytes.saturating_sub(u64::from(mib) << 20);
        self.call(VzCall::Balloon { left_bytes }).await
    }

    /// Pauses the VM, and writes its state to a new file. The VM stays paused, also after an error.
    pub(super) async fn save(&self, file: &Path) -> io::Result<VzHardware> {
        if self.configuration.nics.iter().any(|nic| nic.port_fd.is_none()) {
            let why = "its forks would all share the address that the host uses to reach it";
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        self.set_paused(true).await?;
        let state = self.state.lock().await;
        self.call(VzCall::Save { file: file.to_owned() }).await?;
        Ok(state.hardware.clone())
    }

    async fn create(&self, configuration: VzConfiguration) -> io::Result<DriverState> {
        let macs = configuration.nics.iter().map(|nic| nic.mac.clone()).collect();
        let identifier = self.framework.call(VzCall::Create(Box::new(configuration))).await?;
        Ok(DriverState { hardware: VzHardware { identifier, macs }, paused: false })
    }

    async fn call(&self, call: VzCall) -> io::Result<()> {
        self.framework.call(call).await.map(drop)
    }
}
