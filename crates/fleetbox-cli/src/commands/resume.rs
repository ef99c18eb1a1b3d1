//! `fleetbox resume` lets tests continue that are paused at a breakpoint, and prints the names of their clusters.
//!
//! A test pauses at `vm.breakpoint()`, or after a failure with `FLEETBOX_PAUSE=failed`, and its VMs keep running
//! meanwhile. So this does not affect the VMs themselves. A VM whose CPUs are paused needs `fleetbox fault resume`.

use std::collections::BTreeSet;
use std::io::Write;

use fleetbox::Vm;

use super::{finish_output, resolve_all};
use crate::{Outcome, report};

pub(super) async fn run(names: Vec<String>) -> Outcome {
    let mut vms = resolve_all(&names)?;
    if names.is_empty() {
        // Other tests create and delete VMs all the time, so skip any that has disappeared.
        for info in fleetbox::list().await?.iter().flatten() {
            if let Ok(vm) = Vm::find(&info.name) {
                vms.push(vm);
            }
        }
    }

    let mut resumed = BTreeSet::new();
    for vm in vms {
        let Ok(info) = vm.info().await else { continue };
        // Resume each cluster only once. By the time we get to its next VM, the test may be at its next breakpoint.
        // `leave_breakpoint` returns whether it has resumed a test.
        if !resumed.contains(&info.cluster) && vm.leave_breakpoint()? {
            resumed.insert(info.cluster);
        }
    }

    if resumed.is_empty() {
        report::note(
            "no test is paused at a breakpoint; to resume a paused VM, use `fleetbox fault resume`",
        );
    }
    Ok(finish_output(
        resumed.iter().try_for_each(|cluster| writeln!(std::io::stdout(), "{cluster}")),
    ))
}
