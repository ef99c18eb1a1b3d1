//! The requests that a test's command can send to the `fleetbox test` process that holds its VMs.
//!
//! They come from *nested calls* (`fleetbox` commands that run inside the test), from the pytest plugin, and from the
//! tracker in a setup's Python programs. Each request is one line of JSON on a new connection to a Unix socket, and the
//! reply is a `Result` in JSON. The operations that also work outside a test are implemented here, for both cases.
//!
//! A *setup* is a command that prepares a test's VMs. Its result is cached until something that it reads changes, so
//! its programs report their reads. The *tracker* is the code that does so for Python.

use std::net::SocketAddr;
use std::time::Duration;

use fleetbox::__private::{AllowedHealth, PartRequest, SetupRead, health_problems};
use fleetbox::{Cluster, Result, Via, Vm};
use serde::{Deserialize, Serialize};

/// The socket's name in the test directory.
pub(super) const SOCKET: &str = "socket";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NestedRequest {
    /// The VM that the action is about, if there is one.
    pub vm: Option<String>,
    pub action: NestedAction,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NestedAction {
    /// Adds a row for a nested call to the test's timeline. When the call ends, it sends a second line with its
    /// `CallOutput`.
    Record {
        /// The call's command line.
        text: String,
        /// Whether the call runs a command in a guest, or copies files. A power cut during such a call is immediate,
        /// instead of waiting for the guest's logs to be read.
        is_work: bool,
    },
    /// A setup is about to read something.
    Read(SetupRead),
    /// A program of a setup is about to run this shell command. Both fields may contain any bytes.
    Run { command: Vec<u8>, directory: Vec<u8> },
    /// A Python program of a setup has started, and will report its reads.
    Tracking {
        /// The path of its script, or an option such as `-c`.
        script: Vec<u8>,
    },
    /// fleetbox has refused a nested call with this message, so that call's exit code did not come from a guest.
    Refused(String),
    /// From the pytest plugin: asks for the verdict on one of the tests that share these VMs, or for a temporary
    /// snapshot.
    Part(PartRequest),
    /// Asks how many calls have used the VMs. A test that has made none has probably tested nothing.
    CountContacts,
    /// Cuts the power of these VMs at the same time.
    Blackout(Vec<String>),
    /// Cuts the power of VMs at a certain flush of their disks.
    CutAtFlush(FlushCutOptions),
    /// Restarts, stops, resets, reverts or destroys the VM. The test's process does so, because it must read the
    /// guest's logs before they are lost.
    Change(PowerChange),
    /// Forwards a host address to a guest port. The test's process does so, because it outlives the call.
    Forward { port: u16, listen: SocketAddr },
    /// Asks for the VM's health problems, such as crashes in its logs, except those that match one of the patterns. The
    /// test's process answers, so that only problems since the start of the test count.
    Health { allowed: Vec<String> },
    /// Runs the fault plan with this text.
    RunPlan { plan: String },
}

/// An operation that ends a guest's current boot.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum PowerChange {
    /// Reboots the VM, or boots it if it is stopped. `Via` chooses between SSH and the guest agent.
    Restart(Via),
    Stop {
        grace: Option<Duration>,
    },
    /// `torn` is the seed for keeping some of the unflushed writes. Without it, all of them are lost.
    PowerCut {
        torn: Option<u64>,
    },
    Reset,
    Revert,
    Destroy,
}

impl PowerChange {
    pub(super) async fn apply(self, vm: &Vm) -> Result<()> {
        match self {
            Self::Restart(via) if vm.state().await? == fleetbox::State::Stopped => {
                vm.via(via).power_on().await
            }
            Self::Restart(via) => vm.via(via).reboot().await,
            Self::Stop { grace: Some(grace) } => vm.stop_within(grace).await,
            Self::Stop { grace: None } => vm.stop().await,
            Self::PowerCut { torn: Some(seed) } => vm.power_cut_torn(seed).await,
            Self::PowerCut { torn: None } => vm.power_cut().await,
            Self::Reset => vm.reset().await,
            Self::Revert => vm.revert().await,
            Self::Destroy => vm.destroy().await,
        }
    }
}

/// The options of `fault cut-at-flush`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FlushCutOptions {
    /// The VMs that lose power.
    pub names: Vec<String>,
    /// The number of the flush at which that happens.
    pub nth: u64,
    /// The count begins with the first flush that stores at least this much.
    pub from_kib: u64,
    /// The seed for keeping some of the unflushed writes.
    pub torn: Option<u64>,
    /// A shell command that runs in the first VM while the cut waits for its flush.
    pub during: Option<String>,
    pub timeout: Duration,
}

impl FlushCutOptions {
    pub(crate) async fn apply(&self, cluster: &Cluster) -> Result<()> {
        let mut cut = cluster
            .cut_at_flush(&self.names, self.nth)
            .count_from_kib(self.from_kib)
            .timeout(self.timeout);
        if let Some(seed) = self.torn {
            cut = cut.torn(seed);
        }
        match (&self.during, self.names.first()) {
            (Some(line), Some(first)) => cut.during(Box::pin(cluster.vm(first)?.ssh(line))).await,
            _ => cut.apply().await,
        }
    }
}

/// A row of `health -o json`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HealthProblem {
    pub vm: String,
    pub problem: String,
    pub line: String,
    pub trace: String,
}

/// The reply to [`NestedAction::Health`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HealthAnswer {
    pub problems: Vec<HealthProblem>,
    pub warnings: Vec<String>,
}

impl HealthProblem {
    /// Checks the VM's health, and leaves out the problems that match one of the `allowed` patterns.
    pub(crate) async fn find_all(vm: &Vm, allowed: &[String]) -> Result<HealthAnswer> {
        let found = health_problems(vm, &AllowedHealth::new(allowed)?).await?;
        let rows = found.findings.into_iter().map(|finding| Self {
            vm: finding.vm,
            problem: finding.ailment.to_string(),
            line: finding.line,
            trace: finding.trace,
        });
        Ok(HealthAnswer { problems: rows.collect(), warnings: found.warnings })
    }
}
