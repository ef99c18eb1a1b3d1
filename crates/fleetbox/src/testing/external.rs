//! Runs a [`Test`] whose body is another process, for `fleetbox test`. Unlike a Rust test, it returns its verdict
//! instead of panicking, and it is never skipped. Fault tests also start their VMs here, possibly on several hosts.
//!
//! A *setup* prepares VMs once and saves them as a cached snapshot. The test's VMs are then *forks*: copies restored
//! from that snapshot. A *nested* call is a `fleetbox` command that the body runs.

use serde::{Deserialize, Serialize};

use super::breakpoint::PauseAt;
use super::lifecycle::with_start;
use super::machines::sealed::Take;
pub use super::outcome::FailureText;
use super::plan::TestPlan;
use super::running::{BodyRole, RunningTest, write_bundle};
use super::runtime::TestRuntime;
use super::setup_runner::StartFailure;
use super::start::TestStart;
use super::{Test, stderr};
use crate::api::cluster::Cluster;
use crate::api::health::Finding;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::model::spec::Name;
use crate::ssh::OpenTranscriptEntry;

/// The result of a test whose VMs did start.
#[derive(Debug)]
pub struct TestVerdict {
    /// Why the body or the health check failed.
    pub failure: Option<String>,
    /// The failure page, if one was written.
    pub page: Option<std::path::PathBuf>,
    /// Whether the health check has found a kernel failure.
    pub has_failed_kernel: bool,
    /// Whether the test failed only because it loaded none of its kernel modules.
    pub is_inconclusive: bool,
}

/// Runs the test on this thread. `command_line` is shown as the way to run it again. `teardown` runs after the verdict,
/// while the VMs still exist.
pub fn run_external(
    test: Test,
    command_line: String,
    body: impl AsyncFnOnce(&Cluster) -> Result<(), FailureText>,
    teardown: impl AsyncFnOnce(&Cluster, &TestVerdict) -> Result<()>,
) -> Result<TestVerdict> {
    with_vms(test, command_line, |mut running| {
        let RunningTest { runtime, plan, .. } = running;
        let cluster = Cluster::take(running.fleet.clone());
        let (_, failure) = running.run_and_judge(BodyRole::Test, plan.timeout, None, |limit| {
            runtime.within(limit, body(&cluster))
        });
        let page = failure.as_deref().and_then(|failure| running.report(failure));
        let has_failed_kernel = running.record.findings.iter().any(Finding::is_kernel_failure);
        let verdict = TestVerdict {
            failure,
            page,
            has_failed_kernel,
            is_inconclusive: running.record.is_inconclusive,
        };
        // The VMs are cleaned up even if the teardown fails.
        let torn_down = runtime.block_on(teardown(&cluster, &verdict));
        running.clean_up(verdict.failure.is_some())?;
        torn_down.map(|()| verdict)
    })
}

/// Runs the setup if necessary, starts the VMs on one host, and passes them to `run`.
pub(super) fn with_vms<T>(
    test: Test,
    command_line: String,
    run: impl FnOnce(RunningTest<'_>) -> Result<T>,
) -> Result<T> {
    let one_host = HostSpread { hosts_max: 1, adds_pods: false };
    with_started(test, Some(command_line), one_host, |running, _| {
        running.pause_at(PauseAt::Start, "before its command");
        run(running)
    })
}

/// How many hosts of its pool a test may use, and whether it may create Kubernetes pods to get more.
#[derive(Clone, Copy)]
pub(super) struct HostSpread {
    pub hosts_max: usize,
    pub adds_pods: bool,
}

/// Runs the setup if necessary, starts the VMs, and passes them to `run`. For starting more such VMs, `run` also gets
/// one [`TestStart`] per host, beginning with the host of the running VMs.
pub(super) fn with_started<T>(
    test: Test,
    command_line: Option<String>,
    spread: HostSpread,
    run: impl FnOnce(RunningTest<'_>, Vec<TestStart>) -> Result<T>,
) -> Result<T> {
    // A label is a VM's short name, such as `web`. Planning silently replaces an invalid one, which suits the argument
    // names of a Rust test. Here the user chose the names as labels, so an invalid one is an error.
    test.names.iter().try_for_each(|label| Name::new(label).map(drop))?;
    let runtime =
        &TestRuntime::Own(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    let mut plan = TestPlan::of(test, Cluster::VMS)?;
    plan.command_line = command_line;
    let started = with_start(&plan, runtime, |start| {
        let record = plan.record();
        let fleet = runtime.block_on(start.fleet(&plan.name))?;
        Ok((fleet, record, start.clone()))
    });
    let (fleet, record, start) = started.map_err(|failure| match failure {
        StartFailure::Setup(why) => Error::new(ErrorKind::CommandFailed, why),
        StartFailure::Vms(error) => report_failed_boot(&plan, runtime, error),
    })?;
    let mut starts = vec![start];
    // A snapshot that the user has named (`from`) exists on one host only, whereas a setup can be run again on the
    // others.
    if spread.hosts_max > 1 && plan.start.from.is_none() {
        starts.extend(prepare_other_hosts(&mut plan, runtime, spread)?);
    }
    run(RunningTest { runtime, plan: &plan, fleet, record }, starts)
}

/// Runs the setup and fills the caches on the pool's other hosts. A host where that fails is left out: the setup has
/// already worked on the first host, and the others only add capacity for parallel runs.
fn prepare_other_hosts(
    plan: &mut TestPlan,
    runtime: &TestRuntime,
    spread: HostSpread,
) -> Result<Vec<TestStart>> {
    let Some(pool) = plan.pool.clone() else { return Ok(Vec::new()) };
    let original = plan.start.clone();
    let requests = original.members.iter().map(VmBuilder::request).collect::<Result<Vec<_>>>()?;
    let hosts = runtime.block_on(pool.further_hosts(
        original.engine()?,
        &requests,
        spread.hosts_max,
        spread.adds_pods,
    ));
    let mut starts = Vec::new();
    for host in hosts {
        // The setup takes its host from the plan, so the plan points at each host in turn.
        plan.start = original.clone().on(&host);
        let prepared = with_start(plan, runtime, |start| {
            runtime.block_on(start.make_ready()).map(|()| start.clone())
        });
        match prepared {
            Ok(start) => starts.push(start),
            Err(StartFailure::Setup(why)) => {
                stderr::say(&format!("{}: leaving out {host}: {why}", plan.name));
            }
            Err(StartFailure::Vms(e)) => {
                stderr::say(&format!("{}: leaving out {host}: {}", plan.name, e.line()));
            }
        }
    }
    plan.start = original;
    Ok(starts)
}

/// Writes a failure bundle if the error contains a boot report. Other errors have no evidence worth a page.
fn report_failed_boot(plan: &TestPlan, runtime: &TestRuntime, error: Error) -> Error {
    if error.boot_report().is_none() {
        return error;
    }
    let failure = error.report();
    let mut record = plan.record();
    record.boot = Some(error);
    write_bundle(runtime, &record, &failure);
    record.boot.expect("it was set above")
}

/// This process's state directory, which its nested calls must share.
pub fn state_dir() -> Option<std::path::PathBuf> {
    crate::engine::Engine::own_state_dir()
}

/// Lets the CLI create a library error.
pub fn new_error(kind: ErrorKind, message: String, hint: Option<&str>) -> Error {
    hint.into_iter().fold(Error::new(kind, message), Error::hint)
}

/// How a nested `fleetbox` call ended.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CallOutput {
    /// Its exit code.
    pub code: u8,
    /// The end of its standard output.
    pub stdout: Vec<u8>,
    /// The end of its standard error.
    pub stderr: Vec<u8>,
}

/// The row of a running `fleetbox` call in the timeline of a test.
pub struct CallRow(OpenTranscriptEntry);

impl CallRow {
    /// Returns `None` if no test records this VM's commands. `is_work` says that the call is a command or copy, rather
    /// than something like a wait. While such a call runs, a power cut is not delayed to collect the guests' logs
    /// first, since its timing may matter.
    pub fn begin(vm: &Vm, text: &str, is_work: bool) -> Option<Self> {
        let place = vm.session().note(text)?;
        Some(Self(if is_work { place.marked_as_work() } else { place }))
    }

    /// Ends the row. A call that was killed has no output.
    pub fn end(self, output: Option<CallOutput>) {
        match output {
            Some(CallOutput { code, stdout, stderr }) => {
                self.0.exited(ExitStatus::from_code(code.into()), &stdout, &stderr);
            }
            None => self.0.finish(Some("the call was killed".to_owned())),
        }
    }
}
