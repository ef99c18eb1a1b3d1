//! `fleetbox disk` attaches, detaches and grows the disks of a running VM.

use std::io::Write;

use super::finish_output;
use crate::Outcome;
use crate::args::disk::DiskCommand;
use crate::harness::nested::{find_vm, record_input};

pub(super) async fn run(command: DiskCommand) -> Outcome {
    match command {
        DiskCommand::Attach { name, disk } => {
            let disk = fleetbox::Disk::from(disk.as_str());
            // This call may be part of a test's setup, whose result is cached as a snapshot. The setup must then run
            // again when the disk's file changes.
            if let Some(file) = disk.host_file() {
                record_input(file)?;
            }
            let path = find_vm(&name)?.attach_disk(disk).await?;
            return Ok(finish_output(writeln!(std::io::stdout(), "{path}")));
        }
        DiskCommand::Detach { name, disk } => find_vm(&name)?.detach_disk(&disk).await?,
        DiskCommand::Grow { name, size } => find_vm(&name)?.grow_disk_gib(size).await?,
    }
    Ok(0)
}
