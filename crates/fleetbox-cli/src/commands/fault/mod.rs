//! `fleetbox fault` injects faults into running VMs, and tests systems under faults.
//!
//! The single faults, such as a power cut or a pause, are handled here, on all named VMs concurrently. `storage` has
//! the two that aim at stored data. The other subcommands work with a *plan*, which is a schedule of faults:
//!
//! - `plan` generates or replays one on a running cluster, and `scenario` prints a built-in one.
//! - `test` and `search` run many plans to find one that breaks a system. `search_report` prints their results.
//! - `timeline` shows what has happened to a cluster.

mod plan;
mod scenario;
mod search;
mod search_report;
mod storage;
mod test;
mod timeline;

use fleetbox::{Vm, VmDisk};

use super::for_each_vm;
use crate::Outcome;
use crate::args::fault::{Disk, Fault, FaultCommand};
use crate::harness::nested;
use crate::harness::protocol::{NestedAction, PowerChange};

pub(super) async fn run(args: Fault) -> Outcome {
    match args.command {
        FaultCommand::Blackout(vms) => blackout(&vms.names).await,
        FaultCommand::PowerCut { machines: vms, torn } => {
            for_each_vm(&vms.names, |vm| nested::change_power(vm, PowerChange::PowerCut { torn }))
                .await
        }
        FaultCommand::Reset(vms) => {
            for_each_vm(&vms.names, |vm| nested::change_power(vm, PowerChange::Reset)).await
        }
        FaultCommand::Pause(vms) => {
            for_each_vm(&vms.names, |vm| async move { vm.pause().await }).await
        }
        FaultCommand::Resume(vms) => {
            for_each_vm(&vms.names, |vm| async move { vm.resume().await }).await
        }
        FaultCommand::Memory { machines: vms, take: take_mib } => {
            for_each_vm(&vms.names, move |vm| async move { vm.set_balloon_mib(take_mib).await })
                .await
        }
        FaultCommand::Damage(args) => Box::pin(storage::damage(args)).await,
        FaultCommand::CutAtFlush(args) => Box::pin(storage::cut_at_flush(args)).await,
        FaultCommand::Disk(args) => run_disk(args).await,
        FaultCommand::Plan(args) => plan::run(args).await,
        FaultCommand::Search(args) => search::run(*args).await,
        FaultCommand::Test(args) => Box::pin(test::run(*args)).await,
        FaultCommand::Scenario(args) => scenario::run(&args),
        FaultCommand::Replay { name, file } => plan::replay(&name, &file).await,
        FaultCommand::Timeline { name, output } => timeline::run(&name, &output).await,
        FaultCommand::Clock { machines: vms, by } => {
            for_each_vm(&vms.names, move |vm| async move { vm.clock_jump(by).await }).await
        }
    }
}

/// Cuts the power to several VMs of one cluster at the same instant.
async fn blackout(names: &[String]) -> Outcome {
    let vms = super::resolve_all(names)?;

    // Inside `fleetbox test`, that process cuts the power of its own VMs, because it must read their logs first.
    if let Some(first) = vms.first()
        && vms.iter().all(|vm| nested::is_test_vm(vm.name()))
    {
        let vm_names = vms.iter().map(|vm| vm.name().to_owned()).collect();
        return nested::ask(first, NestedAction::Blackout(vm_names)).await.map(|()| 0);
    }
    // `blackout` rejects any VM that is not in this cluster, which also covers a mix of a test's VMs and others.
    let cluster = super::net::find_cluster(&names[0]).await?;
    cluster.blackout(vms.iter().map(Vm::name)).await.map(|()| 0)
}

/// Runs `fault disk`, which either heals disks, or impairs them until they are healed.
async fn run_disk(args: Disk) -> Outcome {
    let Disk { heal, leave: leave_mib, .. } = args;
    for_each_vm(&args.machines.names, |vm| {
        let impaired = with_impairments(vm.disk(&args.which), &args);
        async move {
            if heal {
                return vm.heal_disk().await;
            }
            // Fill the disk first, because that would fail once its writes return errors.
            if let Some(left_mib) = leave_mib {
                vm.fill_disk(left_mib).await?;
            }
            match impaired {
                // Without `keep`, the fault would be healed when this process exits.
                Some(disk) => disk.apply().await?.keep().await,
                None => Ok(()),
            }
        }
    })
    .await
}

/// Adds the requested impairments to the disk. Returns `None` if there are none, as with `--leave` or `--heal` alone.
fn with_impairments(mut disk: VmDisk, args: &Disk) -> Option<VmDisk> {
    if let Some(controller) = args.controller {
        disk = disk.controller(controller);
    }
    if let Some(delay) = args.flush_delay {
        disk = disk.flush_delay(delay);
    }
    if let Some(iops) = args.iops {
        disk = disk.iops(iops);
    }
    if let Some(kib_per_s) = args.kib_per_s {
        disk = disk.kib_per_s(kib_per_s);
    }
    if let Some(nth) = args.fail_write {
        disk = disk.fail_write(nth);
    }
    if let Some(nth) = args.fail_flush {
        disk = disk.fail_flush(nth);
    }
    if args.read_errors {
        disk = disk.read_errors();
    }
    if args.write_errors {
        disk = disk.write_errors();
    }

    let is_slowed = args.iops.is_some() || args.kib_per_s.is_some() || args.flush_delay.is_some();
    let fails_once = args.fail_write.is_some() || args.fail_flush.is_some();
    let fails_always = args.read_errors || args.write_errors;
    (is_slowed || fails_once || fails_always).then_some(disk)
}
