//! The health check: searches a guest's logs for problems that a command's exit code does not show, such as a kernel
//! oops, an out-of-memory kill or a failed unit. Each problem becomes a `finding`.
//!
//! `check` is the entry point for tests, crash tests, `run` and `runner`. A check goes through these files:
//!
//! 1. `mark` notes where the logs end when the check begins, and later reads them from there.
//! 2. `console` reads the serial console on the host. `guest` runs a script in the guest for its journal, kernel log
//!    and taint flags, and `sections` and `kmsg` decode the answer.
//! 3. Each line goes to `scan`, which collects the findings. It asks `signs` whether it knows the line's wording, and
//!    `reports` which multi-line kernel report the line belongs to.
//! 4. `builds` verifies that the guest runs the kernel and modules that the user has given it.
//! 5. `allowed` filters out the findings that the user expects.
//!
//! `hang` explains why a guest or a command does not respond.

mod allowed;
mod builds;
pub(crate) mod check;
mod console;
mod finding;
#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
mod guest;
pub(crate) mod hang;
mod kmsg;
mod mark;
mod reports;
mod scan;
mod sections;
mod signs;
#[cfg(test)]
mod tests;

pub use self::finding::{Ailment, Finding};
pub use self::mark::HealthMark;
#[cfg(feature = "unstable-bench")]
pub use self::signs::is_known_heading;
