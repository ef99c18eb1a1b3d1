//! Owns `fault`: injects faults into running VMs, into several at once.

mod plan;
mod scenario;
mod search;
mod search_report;
mod storage;
mod test;
mod timeline;

use fleetbox::VmDisk;

use super::for_each_vm;
use crate::Outcome;
use crate::args::fault::{Disk, Fault, FaultCommand};
use crate::harness::nested;
use crate::harness::protocol::{NestedAction, PowerChange};

pub(super) async fn run(args: Fault) -> Outcome {
    match args.command {
        FaultCommand::Blackout(on) => {
            let vms = super::resolve_all(&on.names)?;
            if let Some(first) =
                vms.first().filter(|_| vms.iter().all(|vm| nested::is_test_vm(vm.name())))
            {
                let names = vms.iter().map(|vm| vm.name().to_owned()).collect();
                return nested::ask(first, NestedAction::Blackout(names)).await.map(|()| 0);
            }
            let cluster = super::net::find_cluster(&on.names[0]).await?;
            cluster.blackout(vms.iter().map(fleetbox::Vm::name)).await.map(|()| 0)
        }
        FaultCommand::PowerCut { machines: on, torn } => {
            for_each_vm(&on.names, |vm| nested::change_power(vm, PowerChange::PowerCut { torn }))
                .await
        }
        FaultCommand::Reset(on) => {
            for_each_vm(&on.names, |vm| nested::change_power(vm, PowerChange::Reset)).await
        }
        FaultCommand::Pause(on) => {
            for_each_vm(&on.names, |vm| async move { vm.pause().await }).await
        }
        FaultCommand::Resume(on) => {
            for_each_vm(&on.names, |vm| async move { vm.resume().await }).await
        }
        FaultCommand::Memory { machines: on, take: take_mib } => {
            for_each_vm(&on.names, move |vm| async move { vm.set_balloon_mib(take_mib).await })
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
        FaultCommand::Clock { machines: on, by } => {
            for_each_vm(&on.names, move |vm| async move { vm.clock_jump(by).await }).await
        }
    }
}

/// Impairs disks until they are healed, or heals them.
async fn run_disk(args: Disk) -> Outcome {
    let Disk { heal, leave: leave_mib, .. } = args;
    for_each_vm(&args.machines.names, |vm| {
        let impaired = with_impairments(vm.disk(&args.which), &args);
        async move {
            if heal {
                return vm.heal_disk().await;
            }
            // The disk is filled first: filling would fail on a disk that has errors.
            if let Some(left_mib) = leave_mib {
                vm.fill_disk(left_mib).await?;
            }
            match impaired {
                Some(disk) => disk.apply().await?.keep().await,
                None => Ok(()),
            }
        }
    })
    .await
}

/// The disk with the requested impairments, if there are any.
fn with_impairments(mut disk: VmDisk, args: &Disk) -> Option<VmDisk> {
    disk = args.controller.into_iter().fold(disk, VmDisk::controller);
    disk = args.flush_delay.into_iter().fold(disk, VmDisk::flush_delay);
    disk = args.iops.into_iter().fold(disk, VmDisk::iops);
    disk = args.kib_per_s.into_iter().fold(disk, VmDisk::kib_per_s);
    disk = args.fail_write.into_iter().fold(disk, VmDisk::fail_write);
    disk = args.fail_flush.into_iter().fold(disk, VmDisk::fail_flush);
    if args.read_errors {
        disk = disk.read_errors();
    }
    if args.write_errors {
        disk = disk.write_errors();
    }
    let has_number =
        [args.iops, args.kib_per_s, args.fail_write, args.fail_flush].iter().any(Option::is_some);
    (has_number || args.flush_delay.is_some() || args.read_errors || args.write_errors)
        .then_some(disk)
}
