//! Owns `resume`: lets tests go on that stand still. It must not touch their VMs.

use std::collections::BTreeSet;
use std::io::Write;

use fleetbox::Vm;

use super::{finish_output, resolve_all};
use crate::{Outcome, report};

pub(super) async fn run(names: Vec<String>) -> Outcome {
    let mut vms = resolve_all(&names)?;
    if names.is_empty() {
        // VMs of other tests come and go meanwhile.
        vms.extend(fleetbox::list().await?.iter().flatten().flat_map(|info| Vm::find(&info.name)));
    }
    let mut resumed = BTreeSet::new();
    for vm in vms {
        // A test that was resumed may be at its next breakpoint already.
        let Ok(info) = vm.info().await else { continue };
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
