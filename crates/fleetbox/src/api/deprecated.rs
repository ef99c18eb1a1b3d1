//! Keeps the public names of earlier releases that have since been replaced, so that old programs still compile.
//!
//! These names are never removed. Each one only forwards to its successor.

use super::derive::ImageRecipe;
use super::vm::Vm;
use crate::api::fault::FaultGuard;
use crate::base::error::{Blame, ErrorKind, Result};
use crate::ssh::ChildOutput;

/// The former name of [`FaultGuard`].
#[deprecated(note = "use `FaultGuard`")]
pub type NetworkFault = FaultGuard;

/// The former name of [`Blame`].
#[deprecated(note = "use `Blame`")]
pub type Fault = Blame;

/// The former name of [`ChildOutput`] for standard output.
#[deprecated(note = "use `ChildOutput`")]
pub type ChildStdout = ChildOutput;

/// The former name of [`ChildOutput`] for standard error.
#[deprecated(note = "use `ChildOutput`")]
pub type ChildStderr = ChildOutput;

impl ErrorKind {
    /// The former name of [`ErrorKind::blame`].
    #[deprecated(note = "use `blame`")]
    #[must_use]
    pub fn fault(self) -> Blame {
        self.blame()
    }
}

/// The former name of [`ImageRecipe`].
#[deprecated(note = "use `ImageRecipe`")]
pub type Image = ImageRecipe;

impl Vm {
    /// The former name of [`Vm::power_cycle`]. `fleetbox restart` is [`Vm::reboot`].
    #[deprecated(note = "use `power_cycle`, or `reboot`")]
    pub async fn restart(&self) -> Result<()> {
        self.power_cycle().await
    }
}
