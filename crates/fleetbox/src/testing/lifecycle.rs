//! Drives a Rust test from its builder to its result: plans it, starts its VMs and hands them to `running`. It also
//! decides whether a failed start skips the test or fails it.

use super::bundle::TestRecord;
use super::machines::Machines;
use super::plan::{TestPlan, is_skippable};
use super::running::{RunningTest, write_bundle};
use super::runtime::TestRuntime;
use super::setup_runner::StartFailure;
use super::skipped::skip;
use super::start::TestStart;
use super::time_limit::BodyLimit;
use super::{Outcome, Test, stderr};
use crate::base::env;
use crate::base::error::Result;

/// Starts the VMs and runs the test, or skips it if this host lacks a feature or cannot boot VMs. `body` returns `None`
/// if it timed out.
pub(super) fn begin<M: Machines, T: Outcome>(
    test: Test,
    runtime: &TestRuntime,
    body: impl FnOnce(&BodyLimit, M) -> Option<T>,
) -> T {
    let name = test.name.clone();
    let plan = &TestPlan::of(test, M::VMS).unwrap_or_else(|e| panic!("{name}: {}", e.report()));
    if let Some(why) = plan.skip_reason() {
        return skip(&name, &why);
    }
    let started = with_start(plan, runtime, |start| {
        // `fleetbox warm` runs the tests only to fill the caches.
        if env::is_on(env::WARM) {
            return runtime.block_on(start.make_ready()).map(|()| None);
        }
        // The record notes when the test began, which includes the start of its VMs. The *fleet* is those VMs: a single
        // one, or a cluster.
        let record = TestRecord::new(&name);
        let fleet = runtime.block_on(start.fleet(&name))?;
        Ok(Some((record, fleet)))
    });
    match started {
        Ok(Some((record, fleet))) => RunningTest { runtime, plan, fleet, record }.run_to_end(body),
        Ok(None) => {
            stderr::say(&format!("{name}: VMs prepared; the test itself was not run"));
            T::skipped()
        }
        // The setup has already written its own failure bundle, the directory of logs that a failure leaves.
        Err(StartFailure::Setup(failure)) => panic!("{failure}"),
        // A host that cannot boot VMs skips the test, unless a setting such as `FLEETBOX_REQUIRE` forbids that.
        Err(StartFailure::Vms(error))
            if is_skippable(&error) && !plan.required.needs_real_guests() =>
        {
            skip(&name, &format!("this host cannot boot a VM: {}", error.report()))
        }
        Err(StartFailure::Vms(error)) => {
            let failure = format!("failed to start the test's VMs: {}", error.report());
            let mut record = TestRecord::new(&name);
            record.boot = Some(error);
            write_bundle(runtime, &record, &failure);
            panic!("{failure}");
        }
    }
}

/// Calls `work` with a description of the VMs to start, and shows the progress meanwhile.
///
/// A test may have a *setup*, a function that prepares VMs once for many tests. The VMs are then forks, that is, copies
/// restored from the setup's snapshot, which is made first if necessary. `work` is called again if that snapshot turns
/// out to be damaged or gone.
pub(super) fn with_start<T>(
    plan: &TestPlan,
    runtime: &TestRuntime,
    work: impl Fn(&TestStart) -> Result<T>,
) -> Result<T, StartFailure> {
    plan.status.show_during(|| match &plan.setup {
        Some(setup) => setup
            .with_snapshot(plan, runtime, |snapshot| work(&plan.start.forked_from_setup(snapshot))),
        None => Ok(work(&plan.start)?),
    })
}
