//! Defines the results of `fleetbox doctor`'s host checks, and the host features that a test can require.
//!
//! The engine, which manages a host's VMs, performs the checks. Nothing here inspects the host.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::spec::Name;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};

words! {
    /// The result of a host check.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    #[non_exhaustive]
    pub enum Verdict {
        /// The requirement is met.
        Good = "good",
        /// VMs boot, but more slowly or with fewer features.
        Limited = "limited",
        /// VMs cannot boot until this is fixed.
        Missing = "missing",
    }

    /// `good`, `limited` or `missing`.
    pub fn as_str;
}

/// One of fleetbox's host requirements, and whether the host meets it.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for check in fleetbox::host::check().await {
///     println!("{}: {} ({})", check.name, check.verdict, check.detail);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Check {
    /// The name of the check, in a word or two.
    // serde borrows from its input for any field that is spelled `&str`. The full path prevents that.
    #[serde(deserialize_with = "deserialize_name")]
    #[expect(unused_qualifications, reason = "serde would borrow a plain `&str` from its input")]
    pub name: &'static std::primitive::str,
    /// The result.
    pub verdict: Verdict,
    /// A human-readable description of the result.
    pub detail: String,
    /// How to fix it. `None` if the requirement is met.
    pub fix: Option<String>,
}

impl Check {
    /// Converts the outcome of a check. An error gets `failure_verdict`, and its hint becomes the fix.
    pub(crate) fn of(
        name: &'static str,
        failure_verdict: Verdict,
        outcome: Result<String>,
    ) -> Self {
        let error = match outcome {
            Ok(detail) => return Self { name, verdict: Verdict::Good, detail, fix: None },
            Err(error) => error,
        };
        let fix = error.hint_text().unwrap_or("see the message").to_owned();

        // The error may include a VMM's log. Its first line is only the command line, and its last line is the most
        // informative.
        let last_log_line = error.detail_text().and_then(|log| log.lines().skip(1).last());
        let detail = match last_log_line {
            Some(log_line) => format!("{}: {log_line}", error.line()),
            None => error.line(),
        };
        Self { name, verdict: failure_verdict, detail, fix: Some(fix) }
    }
}

/// The public field [`Check::name`] is a `&'static str`, so a name from a remote host has to be leaked. Parsing it as a
/// [`Name`] first limits its length.
fn deserialize_name<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<&'static str, D::Error> {
    let name = Name::deserialize(deserializer)?;
    Ok(String::from(name).leak())
}

words! {
    /// A host feature that a test needs. If the host lacks the feature, the test is skipped, or fails if
    /// `FLEETBOX_REQUIRE` lists it.
    ///
    /// ```
    /// use fleetbox::testing::Requirement;
    /// assert_eq!("kvm".parse::<Requirement>().unwrap(), Requirement::Kvm);
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[non_exhaustive]
    pub enum Requirement {
        /// KVM works inside guests. Requiring this also [enables](crate::VmBuilder::nested_virt) it for the test's VMs.
        Nested = "nested",
        /// Links between VMs can be made slow or lossy. With kernel networking, this requires packet sockets.
        Netem = "netem",
        /// Guests run on KVM, at native CPU speed.
        Kvm = "kvm",
        /// [Host programs](crate::Cluster::host_command) can run in a cluster's network. This requires local VMs and
        /// Linux network namespaces.
        HostCommand = "host_command",
    }

    /// Returns the name used in `requires(…)` and `FLEETBOX_REQUIRE`.
    pub fn as_str;
}

impl FromStr for Requirement {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let message = format!("unknown requirement \"{}\"", text.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message)
                .hint("use nested, netem, kvm or host_command")
        })
    }
}
