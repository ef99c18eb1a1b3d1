//! `fleetbox ssh-config` prints an OpenSSH configuration with which `ssh`, `scp` and `rsync` can reach VMs.

use std::io::Write;

use fleetbox::Vm;

use super::{finish_output, report_errors, resolve_all, without_unreachable_hosts};
use crate::args::existing::Names;
use crate::{Outcome, report};

pub(super) async fn run(args: Names) -> Outcome {
    // Without names, a VM that cannot be read is reported and left out, so that the others still get their entries.
    // `worst` is the highest exit code of those errors. A VM that the user has named must be usable.
    let mut worst = 0;
    let vms = if args.names.is_empty() {
        let mut vms = Vec::new();
        for entry in without_unreachable_hosts(fleetbox::list().await?) {
            match entry {
                Ok(info) => vms.push(Vm::find(&info.name)?),
                Err(error) => worst = worst.max(report_errors([&error])),
            }
        }
        vms
    } else {
        resolve_all(&args.names)?
    };
    if vms.is_empty() && worst == 0 {
        report::note("no VMs; `fleetbox up NAME` creates one");
    }

    // Every cluster uses the same subnet, so the host has no route to a VM's address. The configuration therefore runs
    // this executable as its proxy (`ssh_proxy`).
    let executable = std::env::current_exe().unwrap_or_else(|_| "fleetbox".into());
    let mut config = String::new();
    for vm in &vms {
        config.push_str(&vm.ssh_config(&executable)?);
    }
    Ok(worst.max(finish_output(std::io::stdout().write_all(config.as_bytes()))))
}
