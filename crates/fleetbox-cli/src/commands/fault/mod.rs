//! Owns `fault`: injects faults into running machines, into several at once.

mod plan;
mod search;
mod timeline;

use fleetbox::{Error, VmDisk};

use super::each;
use crate::Outcome;
use crate::args::fault::{Disk, Fault, FaultCommand};
use crate::harness::nested;
use crate::harness::protocol::PowerChange;

pub(super) async fn run(args: Fault) -> Outcome {
    match args.command {
        FaultCommand::Blackout(on) => {
            let vms = super::resolve_all(&on.names)?;
            let cluster = super::net::clusters(&on.names[0]).await?;
            cluster.blackout(vms.iter().map(fleetbox::Vm::name)).await.map(|()| 0)
        }
        FaultCommand::PowerCut { machines: on, torn } => {
            each(&on.names, |vm| nested::change_power(vm, PowerChange::PowerCut { torn })).await
        }
        FaultCommand::Reset(on) => {
            each(&on.names, |vm| nested::change_power(vm, PowerChange::Reset)).await
        }
        FaultCommand::Pause(on) => each(&on.names, |vm| async move { vm.pause().await }).await,
        FaultCommand::Resume(on) => each(&on.names, |vm| async move { vm.resume().await }).await,
        FaultCommand::Memory { machines: on, take: take_mib } => {
            each(&on.names, move |vm| async move { vm.set_balloon_mib(take_mib).await }).await
        }
        FaultCommand::Disk(args) => disk(args).await,
        FaultCommand::Plan(args) => plan::run(args).await,
        FaultCommand::Search(args) => search::run(*args).await,
        FaultCommand::Replay { name, file } => plan::replay(&name, &file).await,
        FaultCommand::Timeline { name, output } => timeline::run(&name, &output).await,
        FaultCommand::Clock { machines: on, by } => {
            each(&on.names, move |vm| async move { vm.clock_jump(by).await }).await
        }
    }
}

/// Impairs disks until they are healed, or heals them.
async fn disk(args: Disk) -> Outcome {
    let Disk {
        machines,
        which,
        controller,
        iops,
        kib_per_s,
        read_errors,
        write_errors,
        flush_delay,
        leave: leave_mib,
        heal,
    } = args;
    each(&machines.names, move |vm| {
        let disk = controller.into_iter().fold(vm.disk(&which), VmDisk::controller);
        let disk = flush_delay.into_iter().fold(disk, VmDisk::flush_delay);
        async move {
            if heal {
                return vm.heal_disk().await;
            }
            // The disk is filled first: filling would fail on a disk that has errors.
            if let Some(left_mib) = leave_mib {
                vm.fill_disk(left_mib).await?;
            }
            if iops.is_some()
                || kib_per_s.is_some()
                || flush_delay.is_some()
                || read_errors
                || write_errors
            {
                bad(disk, (iops, kib_per_s), read_errors, write_errors).await?;
            }
            Ok(())
        }
    })
    .await
}

async fn bad(
    mut disk: VmDisk,
    (iops, kib_per_s): (Option<u64>, Option<u64>),
    read_errors: bool,
    write_errors: bool,
) -> Result<(), Error> {
    if let Some(iops) = iops {
        disk = disk.iops(iops);
    }
    if let Some(kib_per_s) = kib_per_s {
        disk = disk.kib_per_s(kib_per_s);
    }
    if read_errors {
        disk = disk.read_errors();
    }
    if write_errors {
        disk = disk.write_errors();
    }
    disk.apply().await?.keep().await
}
