//! Owns the names that a release had and that have a successor. They are never removed. It must not have behaviour of its own.

use crate::api::fault::FaultGuard;
use crate::base::error::{Blame, ErrorKind};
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
