//! Owns the grammar of `disk`. It must not run commands.

use clap::Subcommand;
use clap_complete::engine::ArgValueCompleter;

use super::examples;
use super::value::disk_gib;
use crate::complete;

#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// Attach a disk, and print its path in the guest. A disk that was detached comes back with its content
    #[command(after_help = examples::DISK)]
    Attach {
        /// Name of the machine
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// The disk, as for `up --add-disk`
        disk: String,
    },
    /// Detach a disk, and keep its content
    #[command(after_help = examples::DISK)]
    Detach {
        /// Name of the machine
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// Name of the disk
        disk: String,
    },
    /// Grow the root disk with its file system
    #[command(after_help = examples::DISK)]
    Grow {
        /// Name of the machine
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// The new size; a number alone is GiB
        #[arg(value_parser = disk_gib)]
        size: u32,
    },
}
