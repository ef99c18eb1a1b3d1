//! Turns operations such as a boot, a reset or a restore into sequences of Virtualization.framework calls.
//!
//! The framework only offers basic steps, and refuses those that do not fit the VM's current state. So the driver
//! tracks that state, and runs one operation at a time. The `Framework` trait hides how a call reaches the framework.
//!
//! This logic runs in the holder, the VMM's parent, and the VMM only makes the calls. That keeps the macOS-specific
//! code small, and lets the backend be tested on Linux with a stand-in VMM.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::model::vz::{VzCall, VzConfiguration};

/// Executes framework calls. This is the connection to the VMM, or a mock in tests.
pub(super) trait Framework: Send + Sync {
    /// Returns the VM's identifier for [`VzCall::Create`], and no bytes for other calls.
    fn call(&self, call: VzCall) -> impl Future<Output = io::Result<Vec<u8>>> + Send;
}

/// The properties that a VM must share with a saved VM, or the framework refuses to restore the state into it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VzHardware {
    /// The framework's opaque machine identifier.
    pub identifier: Vec<u8>,
    pub macs: Vec<String>,
}

/// Controls one VM.
pub(super) struct VzDriver<F> {
    framework: F,
    /// The configuration with which the VM boots. A restore uses the saved VM's hardware instead.
    configuration: VzConfiguration,
    /// Each operation holds this lock throughout, so that the calls of concurrent operations do not interleave.
    state: Mutex<DriverState>,
}

#[derive(Default)]
struct DriverState {
    /// The hardware of the VM that currently exists in the framework.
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

    /// Runs the VM from the state in `file`.
    pub(super) async fn restore(&self, saved: VzHardware, file: &Path) -> io::Result<()> {
        let mut state = self.state.lock().await;
        if saved.macs.len() != self.configuration.nics.len() {
            return Err(io::Error::other("the saved VM has different NICs"));
        }

        // The framework insists on the saved MAC addresses, so the NICs keep those until the next reset. The guest
        // overrides them when it takes on its new identity.
        let mut configuration =
            VzConfiguration { identifier: saved.identifier, ..self.configuration.clone() };
        for (nic, mac) in configuration.nics.iter_mut().zip(saved.macs) {
            nic.mac = mac;
        }

        *state = self.create(configuration).await?;
        self.call(VzCall::Restore { file: file.to_owned() }).await?;
        self.call(VzCall::Resume).await
    }

    /// The framework has no reset, so this stops the VM and starts it again. The VM is recreated in between, so that a
    /// VM restored from a snapshot boots with its own MAC addresses instead of the saved ones.
    pub(super) async fn reset(&self) -> io::Result<()> {
        let mut state = self.state.lock().await;
        match self.call(VzCall::Stop).await {
            // The VMM does not answer, so it could not start the VM again either.
            Err(e) if e.kind() == io::ErrorKind::TimedOut => return Err(e),
            // A guest that reboots may have stopped the VM already.
            Err(e) => log::debug!("cannot stop a VM for its reset: {e}"),
            Ok(()) => {}
        }
        // Keep the machine identifier. The configuration contains none, so the framework would generate a new one.
        let identifier = state.hardware.identifier.clone();
        *state = self.create(VzConfiguration { identifier, ..self.configuration.clone() }).await?;
        self.call(VzCall::Start).await
    }

    /// Tells the VMM to exit if its VM is stopped, and returns whether it did.
    ///
    /// A reset also stops the VM for a moment. So `is_stopped` is only evaluated under the lock, after any reset.
    pub(super) async fn exit_if(&self, is_stopped: impl FnOnce() -> bool) -> bool {
        let _state = self.state.lock().await;
        if !is_stopped() {
            return false;
        }
        // The VMM exits without a reply, so an error is the expected result.
        self.call(VzCall::Exit).await.is_err()
    }

    /// Presses the power button. Does nothing if the VM is paused, because the framework would refuse the call.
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

    /// Pauses the VM, and writes its state to a new file. The VM stays paused, even after an error, because the caller
    /// must copy its disk before the guest runs again.
    pub(super) async fn save(&self, file: &Path) -> io::Result<VzHardware> {
        // A NIC without a port on fleetbox's own switch is on the framework's NAT, and gives the VM a host-routable
        // address.
        let has_host_nic = self.configuration.nics.iter().any(|nic| nic.port_fd.is_none());
        if has_host_nic {
            let reason = "its forks would all share the address that the host uses to reach it";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }

        self.set_paused(true).await?;
        let state = self.state.lock().await;
        self.call(VzCall::Save { file: file.to_owned() }).await?;
        Ok(state.hardware.clone())
    }

    /// Replaces the framework's VM with a new, stopped one, and returns its state.
    async fn create(&self, configuration: VzConfiguration) -> io::Result<DriverState> {
        let macs = configuration.nics.iter().map(|nic| nic.mac.clone()).collect();
        let identifier = self.framework.call(VzCall::Create(Box::new(configuration))).await?;
        Ok(DriverState { hardware: VzHardware { identifier, macs }, paused: false })
    }

    async fn call(&self, call: VzCall) -> io::Result<()> {
        self.framework.call(call).await.map(drop)
    }
}
