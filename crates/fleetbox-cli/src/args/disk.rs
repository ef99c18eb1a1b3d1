//! Defines the subcommands of `fleetbox disk`, which changes the disks of a running VM.

use clap::Subcommand;
use clap_complete::engine::ArgValueCompleter;

use super::examples;
use super::value::disk_gib;
use crate::complete;

#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// Attach a disk and print its guest path; a reattached disk keeps its data
    #[command(after_help = examples::DISK)]
    Attach {
        /// VM name
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// Disk specification, in the same format as `up --add-disk`
        disk: String,
    },
    /// Detach a disk, keeping its data
    #[command(after_help = examples::DISK)]
    Detach {
        /// VM name
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// Disk name
        disk: String,
    },
    /// Grow the root disk and its file system
    #[command(after_help = examples::DISK)]
    Grow {
        /// VM name
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// New size (default unit: GiB)
        #[arg(value_parser = disk_gib)]
        size: u32,
    },
}
