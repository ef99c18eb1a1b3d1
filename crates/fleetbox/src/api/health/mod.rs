//! Owns the health of a VM: the problems that its console and its logs show since a given moment.
//!
//! `console` and `guest` read the two sources, and `scan` collects findings from their lines: `signs` knows their wording,
//! and `reports` their structure. `check` is the health check that tests, crash tests, `run` and `runner` share. It also
//! lets `builds` verify that the guest runs the caller's kernel and modules.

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
