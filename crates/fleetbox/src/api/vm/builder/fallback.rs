//! The [`VmBuilder`] options that limit fallbacks.
//!
//! If the best way to run a VM does not work on a host, a start normally falls back to another backend, and finally to
//! emulation. These options make it fail instead.

use super::VmBuilder;
use crate::model::machine::Backend;
use crate::model::request::Fallback;

/// The backend that the caller requested, and the fallbacks that are allowed. A handle keeps both for its later boots.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BackendChoice {
    pub backend: Option<Backend>,
    pub fallback: Fallback,
}

impl VmBuilder {
    /// Sets whether the guest may be emulated when KVM (or the Hypervisor framework on macOS) is unavailable. Default:
    /// `true`.
    ///
    /// If emulation is needed but not allowed, the start fails with
    /// [`ErrorKind::Unsupported`](crate::ErrorKind::Unsupported). `FLEETBOX_EMULATION=deny` disables emulation for
    /// every VM.
    ///
    /// ```
    /// let builder = fleetbox::Vm::builder("web").allow_emulation(false);
    /// ```
    pub fn allow_emulation(mut self, allow: bool) -> Self {
        self.choice.fallback = if allow { Fallback::Any } else { Fallback::Accelerated };
        self
    }
}

/// Fails the start instead of emulating the guest or switching to another backend. `allow_emulation(false)` still
/// permits the switch. This is for `fleetbox doctor`, and is not a method, so that it stays out of the public API.
pub fn without_fallback(mut builder: VmBuilder) -> VmBuilder {
    builder.choice.fallback = Fallback::Never;
    builder
}
