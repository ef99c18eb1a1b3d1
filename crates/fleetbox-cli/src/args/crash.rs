//! Defines the subcommands and options of `fleetbox crash`, which tests whether a program's data survives a power cut.
//!
//! A crash test records a workload's disk writes, and runs a check on each *crash state*: a disk content that a power
//! cut could leave. The workload reports each acknowledged write with a *mark*, so that the check knows what must have
//! survived. A state that fails the check is saved as a *finding*.

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::testing::{CrashModel, FileSystem, IoFault};

use super::value::{amount_mib, count, time};
use super::vm_options::VmOptions;
use super::{Output, examples};
use crate::complete;

#[derive(Debug, Subcommand)]
pub(crate) enum CrashCommand {
    /// Record a workload in a new VM and find the earliest power cut that fails a check
    #[command(after_help = examples::CRASH_TEST)]
    Test(Box<CrashArgs>),
    /// Rerun the check on a finding's crash state
    #[command(after_help = examples::CRASH_REPLAY)]
    Replay {
        /// Finding name, as printed by `crash test`
        #[arg(value_name = "FINDING", add = ArgValueCompleter::new(complete::snapshots))]
        name: String,
        /// Check command to run [default: the original test's check]
        #[arg(long, value_name = "COMMAND")]
        check: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Open a shell in a new VM with a finding's crash state mounted
    #[command(after_help = examples::CRASH_SHELL)]
    Shell {
        /// Finding name, as printed by `crash test`
        #[arg(value_name = "FINDING", add = ArgValueCompleter::new(complete::snapshots))]
        name: String,
        /// Program and arguments; a single argument is run as a shell command [default: a login shell]
        #[arg(trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, ClapArgs)]
#[command(mut_arg("memory", |arg| arg.help("Memory size (default unit: MiB) [default: 1G]")))]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct CrashArgs {
    /// Command to run before the disk is mounted, for example to stop a service that uses the mount point
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub prepare: Option<String>,
    /// Command that sets up the VM and the disk. Its writes survive every crash
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub setup: Option<String>,
    /// Command to record. It should run or print `mark TEXT` after each acknowledged write
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub workload: String,
    /// Command that exits with 0 if a crash state is valid. It receives the marks recorded before the crash on standard
    /// input
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub check: String,
    /// Exit with code 5 on any warning, such as a check that cannot fail or a budget that ran out
    #[arg(long, help_heading = "Test")]
    pub strict: bool,
    /// Do not warn if the workload writes to this path outside the disk (repeatable)
    #[arg(long, value_name = "PATH", help_heading = "Test")]
    pub allow_outside: Vec<String>,
    /// Timeout for the setup and for the workload
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "10m", help_heading = "Test")]
    pub workload_timeout: Duration,
    /// Timeout for each check; a check that times out fails
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "2m", help_heading = "Test")]
    pub check_timeout: Duration,
    /// Ignore guest health problems that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Test")]
    pub allow_health: Vec<String>,
    /// Where to mount the test disk; existing files in the directory are copied onto it [default: an empty /data]
    #[arg(long, value_name = "DIR", conflicts_with = "container", help_heading = "Recording")]
    pub mount_point: Option<String>,
    /// Writeback models; the workload runs once for each [default: lazy,eager,reordered]
    #[arg(long, value_name = "MODELS", value_delimiter = ',', value_parser = models(), help_heading = "Recording")]
    pub models: Option<Vec<CrashModel>>,
    /// Also record with ext4's extra safeguards turned off, to find bugs that would show on other file systems
    #[arg(long, help_heading = "Recording")]
    pub portable: bool,
    /// File system for the test disk
    #[arg(long, value_name = "TYPE", default_value = "ext4", value_parser = file_systems(), help_heading = "Recording")]
    pub fs: FileSystem,
    /// Mount options
    #[arg(long, value_name = "OPTIONS", default_value = "defaults", help_heading = "Recording")]
    pub mount_options: String,
    /// Test disk size (default unit: GiB)
    #[arg(long, value_name = "SIZE", default_value = "1G", help_heading = "Recording")]
    pub size: String,
    /// Maximum size of each recording, up to 1G (default unit: MiB)
    #[arg(long, value_name = "SIZE", default_value = "256M", value_parser = amount_mib, help_heading = "Recording")]
    pub limit: u32,
    /// Delay each flush, to catch programs that acknowledge a write before its flush completes
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Recording")]
    pub flush_delay: Option<Duration>,
    /// Number of random subsets of unflushed blocks to try when there are too many to try them all. With 0, the
    /// unflushed blocks are either all lost or all kept
    #[arg(long, value_name = "COUNT", default_value = "4", help_heading = "Crash states")]
    pub subsets: usize,
    /// Random seed for choosing subsets
    #[arg(long, value_name = "NUMBER", default_value = "0", help_heading = "Crash states")]
    pub seed: u64,
    /// Tear writes at 512-byte sectors instead of 4 KiB blocks
    #[arg(long, help_heading = "Crash states")]
    pub by_sector: bool,
    /// Check at most this many states, starting with the most likely to reveal a bug
    #[arg(long, value_name = "COUNT", help_heading = "Crash states")]
    pub max_states: Option<usize>,
    /// Stop checking new states once this much time has been spent on checks
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Crash states")]
    pub max_time: Option<Duration>,
    /// Number of forks that run checks in parallel [default: one per core, at most 8]
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "Crash states")]
    pub forks: Option<usize>,
    /// Check each state in a new fork. Use this if the check leaves data in the kernel or in a running server
    #[arg(long, help_heading = "Crash states")]
    pub fresh_forks: bool,
    /// Really reboot a new fork before each check. By default, a reboot is only imitated, with a new boot ID
    #[arg(long, help_heading = "Crash states")]
    pub real_boots: bool,
    /// Also rerun the workload with I/O errors: a failed write, a failed flush or a full disk [default: all three
    /// kinds]
    #[arg(long, value_name = "KINDS", value_delimiter = ',', num_args = 0.., default_missing_values = ["write", "flush", "full"],
          value_parser = io_faults(), help_heading = "Modes")]
    pub io_errors: Option<Vec<IoFault>>,
    /// Try at most this many I/O errors
    #[arg(
        long,
        value_name = "COUNT",
        default_value = "100",
        requires = "io_errors",
        help_heading = "Modes"
    )]
    pub max_faults: usize,
    /// Also cut the power while the check runs, to test the program's recovery from a crash
    #[arg(long, help_heading = "Modes")]
    pub recovery: bool,
    /// Test the recovery from at most this many crash states
    #[arg(
        long,
        value_name = "COUNT",
        default_value = "10",
        requires = "recovery",
        help_heading = "Modes"
    )]
    pub max_recoveries: usize,
    /// Continue after the first finding, and report one finding for each group of similar failures
    #[arg(long, help_heading = "Modes")]
    pub all_findings: bool,
    #[command(flatten)]
    pub machine: VmOptions,
    /// Do not print progress
    #[arg(short, long, help_heading = "Output")]
    pub quiet: bool,
    #[command(flatten)]
    pub output: Output,
}

fn file_systems() -> impl TypedValueParser<Value = FileSystem> {
    PossibleValuesParser::new(["ext4", "xfs", "btrfs"]).try_map(|word| word.parse::<FileSystem>())
}

fn models() -> impl TypedValueParser<Value = CrashModel> {
    PossibleValuesParser::new(["lazy", "eager", "reordered", "portable"])
        .try_map(|word| word.parse::<CrashModel>())
}

fn io_faults() -> impl TypedValueParser<Value = IoFault> {
    PossibleValuesParser::new(IoFault::ALL.map(IoFault::as_str))
        .try_map(|word| word.parse::<IoFault>())
}
