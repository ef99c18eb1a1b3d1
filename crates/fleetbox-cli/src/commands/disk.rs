//! Owns `disk`: attaches, detaches and grows the disks of a running machine.

use std::io::Write;

use fleetbox::Vm;

use super::printed;
use crate::Outcome;
use crate::args::disk::DiskCommand;

pub(super) async fn run(command: DiskCommand) -> Outcome {
    match command {
        DiskCommand::Attach { name, disk } => {
            let path = Vm::find(&name)?.attach_disk(disk.as_str()).await?;
            return Ok(printed(writeln!(std::io::stdout(), "{path}")));
        }
        DiskCommand::Detach { name, disk } => Vm::find(&name)?.detach_disk(&disk).await?,
        DiskCommand::Grow { name, size } => Vm::find(&name)?.grow_disk_gib(size).await?,
    }
    Ok(0)
}
