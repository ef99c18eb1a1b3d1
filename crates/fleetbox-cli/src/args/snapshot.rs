//! Defines the subcommands of `fleetbox snapshot`, which saves the state of running VMs and restores it.

use clap::{Args as ClapArgs, Subcommand};
use clap_complete::engine::ArgValueCompleter;

use super::{Output, examples};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Snapshot {
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot of a running VM, or of a whole cluster at the same instant
    #[command(after_help = examples::SNAPSHOT_SAVE)]
    Save {
        /// VM or cluster name
        #[arg(value_name = "SOURCE", add = ArgValueCompleter::new(complete::names))]
        source: String,
        /// Name for the new snapshot
        name: String,
    },
    /// Revert running VMs to their latest snapshot, or to the one they were started from
    #[command(after_help = examples::SNAPSHOT_REVERT)]
    Revert {
        /// VM or cluster names
        #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
        names: Vec<String>,
    },
    /// List snapshots, including the golden snapshots used for warm starts
    #[command(visible_alias = "list", after_help = examples::SNAPSHOT_LS)]
    Ls(Output),
    /// Show what cached setups depend on
    #[command(after_help = examples::SNAPSHOT_INPUTS)]
    Inputs {
        /// Show only setups whose snapshot name contains this text [default: all setups]
        #[arg(add = ArgValueCompleter::new(complete::snapshots))]
        name: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete snapshots; any VMs restored from them must be stopped first
    #[command(visible_alias = "remove", after_help = examples::SNAPSHOT_RM)]
    Rm {
        /// Snapshot names or golden snapshot IDs (at least the first 4 characters of an ID)
        #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::snapshots))]
        names: Vec<String>,
        /// Ignore names that do not exist
        #[arg(short, long)]
        force: bool,
    },
}
