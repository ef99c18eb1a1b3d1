//! Defines the subcommands and options of `fleetbox fault`, which injects faults into running VMs.
//!
//! A *fault plan* is a schedule of faults. The options of `fault test` and `fault scenario` are in `fault_test`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::{DamageKind, PlanKind};

use super::fault_test::{FaultTestArgs, ScenarioArgs, damage_kind};
use super::value::{amount_mib, jump_ms, rate_kib, time};
use super::vm_names::VmNames;
use super::{Output, examples};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Fault {
    #[command(subcommand)]
    pub command: FaultCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum FaultCommand {
    /// Cut the power, which may lose unsynced data; use `up` to boot the VM again
    #[command(after_help = examples::FAULT_POWER_CUT)]
    PowerCut {
        #[command(flatten)]
        machines: VmNames,
        /// Keep about half of the unflushed blocks on durable disks, chosen with this random seed
        #[arg(long, value_name = "SEED")]
        torn: Option<u64>,
    },
    /// Cut the power to several VMs in a cluster at the same instant
    #[command(after_help = examples::FAULT_BLACKOUT)]
    Blackout(VmNames),
    /// Cut the power to the named VMs just before a flush of a durable disk completes
    #[command(after_help = examples::FAULT_CUT_AT_FLUSH)]
    CutAtFlush(FlushCutArgs),
    /// Corrupt one file in a guest, and print what was changed
    #[command(after_help = examples::FAULT_DAMAGE)]
    Damage(DamageArgs),
    /// Hard-reset VMs and wait until they are ready again
    #[command(after_help = examples::FAULT_RESET)]
    Reset(VmNames),
    /// Pause the virtual CPUs; `ssh` waits until they resume
    #[command(after_help = examples::FAULT_PAUSE)]
    Pause(VmNames),
    /// Resume paused virtual CPUs
    #[command(after_help = examples::FAULT_RESUME)]
    Resume(VmNames),
    /// Reclaim guest memory with a balloon device, or return it
    #[command(after_help = examples::FAULT_MEMORY)]
    Memory {
        #[command(flatten)]
        machines: VmNames,
        /// Total memory to reclaim; 0 returns all of it (default unit: MiB)
        #[arg(long, alias = "take-mib", value_name = "SIZE", value_parser = amount_mib)]
        take: u32,
    },
    /// Throttle a disk, inject I/O errors or fill it up
    #[command(override_usage = "fleetbox fault disk [OPTIONS] <NAME>...", after_help = examples::FAULT_DISK)]
    Disk(Disk),
    /// Shift the guest's wall clock
    #[command(after_help = examples::FAULT_CLOCK)]
    Clock {
        #[command(flatten)]
        machines: VmNames,
        /// How far to shift the clock; a negative value moves it back
        #[arg(long, value_name = "TIME", value_parser = jump_ms, allow_hyphen_values = true)]
        by: i64,
    },
    /// Generate, print and run a random fault plan, then heal all faults
    #[command(after_help = examples::FAULT_PLAN)]
    Plan(Plan),
    /// Test a replicated system under faults, using your commands to start, write and read
    #[command(after_help = examples::FAULT_TEST)]
    Test(Box<FaultTestArgs>),
    /// Print a scenario's plan, which you can edit and run with `fault test --plan`
    #[command(after_help = examples::FAULT_SCENARIO)]
    Scenario(ScenarioArgs),
    /// Search for a fault plan under which a check fails
    #[command(after_help = examples::FAULT_SEARCH)]
    Search(Box<SearchArgs>),
    /// Run a fault plan saved from `fault plan`
    #[command(after_help = examples::FAULT_REPLAY)]
    Replay {
        /// Name of the cluster or one of its VMs
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
        name: String,
        /// Plan file, or `-` for standard input
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Show a cluster's history: faults, heals, boots, stops, power cuts, pauses and more
    #[command(after_help = examples::FAULT_TIMELINE)]
    Timeline {
        /// Name of the cluster or one of its VMs
        #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
        name: String,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct FlushCutArgs {
    #[command(flatten)]
    pub machines: VmNames,
    /// Cut the power at the Nth flush from now. Each disk counts its flushes separately
    #[arg(long, value_name = "N", default_value = "1")]
    pub nth: u64,
    /// Start counting at the first flush that writes at least this many KiB
    #[arg(long, value_name = "KIB", default_value = "0")]
    pub from_kib: u64,
    /// Keep about half of the unflushed blocks, chosen with this random seed
    #[arg(long, value_name = "SEED")]
    pub torn: Option<u64>,
    /// Shell command to run in the first VM as soon as the counting has started
    #[arg(long, value_name = "COMMAND")]
    pub during: Option<String>,
    /// Give up and leave the VMs running if the flush does not happen within this time
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = time)]
    pub timeout: Duration,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct DamageArgs {
    /// VM name
    #[arg(value_name = "VM", add = ArgValueCompleter::new(complete::names))]
    pub name: String,
    /// File, directory or glob pattern in the guest. Quote a pattern to protect it from your shell
    pub pattern: String,
    /// Kind of damage. `old-block` waits for a write and undoes it. `read-error` lasts until `fault disk --heal`
    #[arg(long, default_value = "flip-bit", value_parser = damage_kind())]
    pub kind: DamageKind,
    /// Random seed for choosing the file and the position. 0 chooses the middle of the largest file
    #[arg(long, value_name = "NUMBER", default_value = "0")]
    pub seed: u64,
    /// Shell command to run in the VM before the damage. `old-block` restores data from before this command
    #[arg(long, value_name = "COMMAND")]
    pub after: Option<String>,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Debug, ClapArgs)]
// At least one fault, or `--heal`, is required. The group lists those options, so that `--disk` or `--controller` alone
// does not satisfy it.
#[group(id = "done", required = true, multiple = true)]
#[command(mut_group("done", |g| g.args(["iops", "kib_per_s", "read_errors", "write_errors", "fail_write", "fail_flush", "flush_delay", "leave", "heal"])))]
pub(crate) struct Disk {
    #[command(flatten)]
    pub machines: VmNames,
    /// Disk name
    #[arg(long = "disk", value_name = "DISK", default_value = "root", conflicts_with_all = ["leave", "heal"])]
    pub which: String,
    /// Impair only this controller of a multipath disk: 0 or 1
    #[arg(long, value_name = "NUMBER", requires = "which")]
    pub controller: Option<usize>,
    /// Limit the disk to this many requests per second
    #[arg(long, value_name = "NUMBER")]
    pub iops: Option<u64>,
    /// Limit read and write throughput per second (default unit: KiB)
    #[arg(long, value_name = "SIZE", value_parser = rate_kib)]
    pub kib_per_s: Option<u64>,
    /// Delay each flush on a durable disk by this long
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub flush_delay: Option<Duration>,
    /// Fail every read
    #[arg(long)]
    pub read_errors: bool,
    /// Fail every write
    #[arg(long)]
    pub write_errors: bool,
    /// Fail only the Nth write from now on
    #[arg(long, value_name = "N")]
    pub fail_write: Option<u64>,
    /// Fail only the Nth flush from now on
    #[arg(long, value_name = "N")]
    pub fail_flush: Option<u64>,
    /// Fill the root file system, leaving this much free (default unit: MiB)
    #[arg(long, alias = "leave-mib", value_name = "SIZE", value_parser = amount_mib)]
    pub leave: Option<u32>,
    /// Heal all faults on all disks, and free the space filled by `--leave`
    #[arg(long, conflicts_with_all = ["iops", "kib_per_s", "read_errors", "write_errors", "fail_write", "fail_flush", "flush_delay", "leave"])]
    pub heal: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Plan {
    /// Name of the cluster or one of its VMs
    #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
    pub name: String,
    #[command(flatten)]
    pub options: PlanOptions,
    /// Print the plan without running it
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct PlanOptions {
    /// Random seed; the same seed and settings produce the same plan [default: random]
    #[arg(long, value_name = "NUMBER", allow_hyphen_values = true)]
    pub seed: Option<u64>,
    /// Total duration of the plan
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time)]
    pub over: Duration,
    /// Comma-separated fault kinds [default: all that the VMs' backends support, except slow-flush, torn-cut and
    /// blackout]
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = kinds())]
    pub kinds: Option<Vec<PlanKind>>,
    /// Average time between faults
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    pub mean_gap: Duration,
    /// Average duration of a fault
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    pub mean_length: Duration,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct SearchArgs {
    /// Name of a running cluster or one of its VMs. Each plan runs on a fork of it
    #[arg(value_name = "CLUSTER", add = ArgValueCompleter::new(complete::names))]
    pub name: String,
    /// Host shell command that performs operation number `$FLEETBOX_OPERATION`. It is repeated while the plan runs, and
    /// exit code 0 means that the operation was acknowledged
    #[arg(long, value_name = "COMMAND")]
    pub workload: String,
    /// Host shell command that checks the healed cluster. The file `$FLEETBOX_ACKNOWLEDGED` lists the acknowledged
    /// operation numbers
    #[arg(long, value_name = "COMMAND")]
    pub check: String,
    /// Guest shell command to run in every VM of a fork before the plan starts
    #[arg(long, value_name = "COMMAND")]
    pub ready: Option<String>,
    /// Guest shell command that starts a VM's server again after a power cut
    #[arg(long, value_name = "COMMAND")]
    pub start: Option<String>,
    /// Run only this plan, `--repeats` times, instead of random plans
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub plan: Option<PathBuf>,
    /// Report the search as inconclusive if there are warnings
    #[arg(long)]
    pub strict: bool,
    /// Run the workload and the check inside the cluster's network, like `net run`
    #[arg(long)]
    pub in_network: bool,
    #[command(flatten)]
    pub options: PlanOptions,
    /// Number of plans to try
    #[arg(long, value_name = "COUNT", default_value = "20")]
    pub max_plans: usize,
    /// Do not start another plan after this long
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub max_time: Option<Duration>,
    /// Number of runs to spend on shrinking a failing plan to a smaller one that still fails
    #[arg(long, value_name = "COUNT", default_value = "20")]
    pub shrink_runs: usize,
    /// Number of times to repeat the shrunk plan, to measure how often it fails
    #[arg(long, value_name = "COUNT", default_value = "10")]
    pub repeats: usize,
    /// Timeout for the check, and for the last operation once the faults are healed
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = time)]
    pub timeout: Duration,
    /// Ignore guest kernel failures that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN")]
    pub allow_health: Vec<String>,
    #[command(flatten)]
    pub output: Output,
}

/// Parses a kind of fault. Its possible values also appear in help and completion.
fn kinds() -> impl TypedValueParser<Value = PlanKind> {
    PossibleValuesParser::new(PlanKind::every().map(PlanKind::as_str))
        .try_map(|word| word.parse::<PlanKind>())
}
