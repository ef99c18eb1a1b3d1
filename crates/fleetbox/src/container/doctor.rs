//! The public host checks behind `fleetbox doctor`.
//!
//! The engine, which manages a host's VMs, performs most of them, but it knows nothing about containers. The entry
//! points are therefore in this layer, which appends the check for container tools on the caller's host.

use crate::api::host::Host;
use crate::model::check::{Check, Verdict};

impl Host {
    /// Runs [`check`] on this host. With several hosts, each host's results start with a check named `host`.
    pub async fn check(&self) -> Vec<Check> {
        let (mut checks, tools) = tokio::join!(self.0.doctor(), super::tool::check_tools());
        checks.push(tools);
        checks
    }
}

/// Checks that this host can run VMs by trying each requirement: it creates namespaces, runs a few instructions under
/// KVM, and starts each VMM in its sandbox. This takes about a second.
///
/// ```no_run
/// # async fn example() {
/// for check in fleetbox::host::check().await {
///     println!("{:<12} {:<8} {}", check.name, check.verdict.as_str(), check.detail);
/// }
/// # }
/// ```
pub async fn check() -> Vec<Check> {
    match Host::from_env() {
        Ok(host) => host.check().await,
        // Settings that select no usable host are a result too, so they become a failed check.
        Err(e) => vec![Check::of("state", Verdict::Missing, Err(e))],
    }
}
