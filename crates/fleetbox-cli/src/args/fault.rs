//! Owns the grammar of `fault`. It must not run commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::PlanKind;

use super::value::{amount_mib, jump_ms, rate_kib, time};
use super::{Output, examples};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Fault {
    #[command(subcommand)]
    pub command: FaultCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum FaultCommand {
    /// Cut the power: data that was not synced may be lost; `up` boots the machine again
    #[command(after_help = examples::FAULT_POWER_CUT)]
    PowerCut {
        #[command(flatten)]
        machines: Machines,
        /// Let durable disks keep about half of their unflushed blocks, which this seed chooses
        #[arg(long, value_name = "SEED")]
        torn: Option<u64>,
    },
    /// Cut the power of members of one cluster at one instant
    #[command(after_help = examples::FAULT_BLACKOUT)]
    Blackout(Machines),
    /// Press the reset button and wait until the machine answers again
    #[command(after_help = examples::FAULT_RESET)]
    Reset(Machines),
    /// Pause the virtual CPUs; `ssh` waits until they resume
    #[command(after_help = examples::FAULT_PAUSE)]
    Pause(Machines),
    /// Resume paused virtual CPUs
    #[command(after_help = examples::FAULT_RESUME)]
    Resume(Machines),
    /// Take memory from the guest with a balloon device, or give it back
    #[command(after_help = examples::FAULT_MEMORY)]
    Memory {
        #[command(flatten)]
        machines: Machines,
        /// Total amount to take, 0 to give all back; a number alone is MiB
        #[arg(long, alias = "take-mib", value_name = "SIZE", value_parser = amount_mib)]
        take: u32,
    },
    /// Make the disk slow, failing or full
    #[command(override_usage = "fleetbox fault disk [OPTIONS] <NAME>...", after_help = examples::FAULT_DISK)]
    Disk(Disk),
    /// Move the guest's wall clock
    #[command(after_help = examples::FAULT_CLOCK)]
    Clock {
        #[command(flatten)]
        machines: Machines,
        /// Move the clock by this time; a minus sign moves it back
        #[arg(long, value_name = "TIME", value_parser = jump_ms, allow_hyphen_values = true)]
        by: i64,
    },
    /// Draw a random schedule of faults, print it, carry it out and heal everything
    #[command(after_help = examples::FAULT_PLAN)]
    Plan(Plan),
    /// Carry out a schedule of faults that `fault plan` printed
    #[command(after_help = examples::FAULT_REPLAY)]
    Replay {
        /// Name of the cluster, or of a machine in it
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
        name: String,
        /// The file of the schedule; `-` is standard input
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Print the history of a cluster: faults, heals, boots, ends of machines, power cuts, pauses, …
    #[command(after_help = examples::FAULT_TIMELINE)]
    Timeline {
        /// Name of the cluster, or of a machine in it
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
        name: String,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, ClapArgs)]
#[group(id = "done", required = true, multiple = true)]
#[command(mut_group("done", |g| g.args(["iops", "kib_per_s", "read_errors", "write_errors", "flush_delay", "leave", "heal"])))]
pub(crate) struct Disk {
    #[command(flatten)]
    pub machines: Machines,
    /// Name of the disk
    #[arg(long = "disk", value_name = "DISK", default_value = "root", conflicts_with_all = ["leave", "heal"])]
    pub which: String,
    /// Impair only this controller of a multipath disk: 0 or 1
    #[arg(long, value_name = "NUMBER", requires = "which")]
    pub controller: Option<usize>,
    /// Limit the disk to this many requests per second
    #[arg(long, value_name = "NUMBER")]
    pub iops: Option<u64>,
    /// Limit reads and writes to this much per second; a number alone is KiB
    #[arg(long, value_name = "SIZE", value_parser = rate_kib)]
    pub kib_per_s: Option<u64>,
    /// Delay each flush of a durable disk by this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub flush_delay: Option<Duration>,
    /// Fail every read
    #[arg(long)]
    pub read_errors: bool,
    /// Fail every write
    #[arg(long)]
    pub write_errors: bool,
    /// Fill the root file system until this much is free; a number alone is MiB
    #[arg(long, alias = "leave-mib", value_name = "SIZE", value_parser = amount_mib)]
    pub leave: Option<u32>,
    /// Heal all faults of all disks and free what `--leave` filled
    #[arg(long, conflicts_with_all = ["iops", "kib_per_s", "read_errors", "write_errors", "flush_delay", "leave"])]
    pub heal: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Plan {
    /// Name of the cluster, or of a machine in it
    #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
    pub name: String,
    /// Random seed; the same seed and settings give the same schedule [default: random]
    #[arg(long, value_name = "NUMBER", allow_hyphen_values = true)]
    pub seed: Option<u64>,
    /// Length of the schedule
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time)]
    pub over: Duration,
    /// Kinds of faults, separated by commas [default: those up to `clock` that the machines' backends support]
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = kinds())]
    pub kinds: Option<Vec<PlanKind>>,
    /// Average time from one fault to the next
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    pub mean_gap: Duration,
    /// Average length of a fault
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    pub mean_length: Duration,
    /// Print the schedule only
    #[arg(long)]
    pub dry_run: bool,
}

/// Parses a kind of fault. Its possible values also appear in help and completion.
fn kinds() -> impl TypedValueParser<Value = PlanKind> {
    PossibleValuesParser::new(PlanKind::every().map(PlanKind::as_str))
        .try_map(|word| word.parse::<PlanKind>())
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Machines {
    /// Names of machines, or of clusters for all their machines
    #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}
