//! Owns the grammar of `crash`. It must not run commands.

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::testing::{CrashModel, FileSystem};

use super::machine::Machine;
use super::value::{amount_mib, count, time};
use super::{Output, examples};
use crate::complete;

#[derive(Debug, Subcommand)]
pub(crate) enum CrashCommand {
    /// Record a workload in a new machine, and find the first power cut after which a check fails
    #[command(after_help = examples::CRASH_TEST)]
    Test(Box<CrashArgs>),
    /// Check the state of a finding again
    #[command(after_help = examples::CRASH_REPLAY)]
    Replay {
        /// Name of the finding
        #[arg(value_name = "FINDING", add = ArgValueCompleter::new(complete::snapshots))]
        name: String,
        /// Another check [default: that of the test]
        #[arg(long, value_name = "COMMAND")]
        check: Option<String>,
        #[command(flatten)]
        output: Output,
    },
    /// Open a shell in a new machine with the state of a finding mounted
    #[command(after_help = examples::CRASH_SHELL)]
    Shell {
        /// Name of the finding
        #[arg(value_name = "FINDING", add = ArgValueCompleter::new(complete::snapshots))]
        name: String,
        /// The program and its arguments; a single word is run as a shell command [default: a login shell]
        #[arg(trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, ClapArgs)]
#[command(mut_arg("memory", |arg| arg.help("Memory; a number alone is MiB [default: 1G]")))]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct CrashArgs {
    /// Runs before the disk is mounted, for example to stop the service that uses the mount point
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub prepare: Option<String>,
    /// Prepares the machine and the disk; no crash touches what it wrote
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub setup: Option<String>,
    /// The work to record; it runs or prints `mark TEXT` after each change that the program has acknowledged
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub workload: String,
    /// Judges a crash state by its exit code; the marks before the crash are on its standard input
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub check: String,
    /// Exit with 5 on any warning, such as a check that cannot fail or an unfinished budget
    #[arg(long, help_heading = "Test")]
    pub strict: bool,
    /// Do not warn if the workload writes to this path outside the disk (repeatable)
    #[arg(long, value_name = "PATH", help_heading = "Test")]
    pub allow_outside: Vec<String>,
    /// Timeout of the set-up, and of the workload
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "10m", help_heading = "Test")]
    pub workload_timeout: Duration,
    /// Timeout of one check, after which its state has failed
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "2m", help_heading = "Test")]
    pub check_timeout: Duration,
    /// Ignore problems of the guest that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Test")]
    pub allow_health: Vec<String>,
    /// Where to mount the disk; the directory's files are copied to it [default: an empty /data]
    #[arg(long, value_name = "DIR", help_heading = "Recording")]
    pub mount_point: Option<String>,
    /// Writeback models; the workload runs once for each [default: lazy,eager,reordered]
    #[arg(long, value_name = "MODELS", value_delimiter = ',', value_parser = models(), help_heading = "Recording")]
    pub models: Option<Vec<CrashModel>>,
    /// Also record without ext4's safety nets, to find bugs that other file systems expose
    #[arg(long, help_heading = "Recording")]
    pub portable: bool,
    /// File system of the disk
    #[arg(long, value_name = "TYPE", default_value = "ext4", value_parser = file_systems(), help_heading = "Recording")]
    pub fs: FileSystem,
    /// Mount options
    #[arg(long, value_name = "OPTIONS", default_value = "defaults", help_heading = "Recording")]
    pub mount_options: String,
    /// Disk size (default unit: GiB)
    #[arg(long, value_name = "SIZE", default_value = "1G", help_heading = "Recording")]
    pub size: String,
    /// Size limit of each recording, at most 1G (default unit: MiB)
    #[arg(long, value_name = "SIZE", default_value = "256M", value_parser = amount_mib, help_heading = "Recording")]
    pub limit: u32,
    /// Delay each flush, to catch a program that answers while its flush still runs
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Recording")]
    pub flush_delay: Option<Duration>,
    /// Random subsets where there are too many unflushed blocks to try all; 0 tries no subsets anywhere
    #[arg(long, value_name = "COUNT", default_value = "4", help_heading = "States")]
    pub subsets: usize,
    /// Seed of the subsets
    #[arg(long, value_name = "NUMBER", default_value = "0", help_heading = "States")]
    pub seed: u64,
    /// Tear writes at sectors of 512 bytes [default: at blocks of 4 KiB]
    #[arg(long, help_heading = "States")]
    pub by_sector: bool,
    /// Check only this many states, the most telling ones first
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "States")]
    pub max_states: Option<usize>,
    /// Begin no further state after this time of checking
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "States")]
    pub max_time: Option<Duration>,
    /// Forks that check side by side [default: one per core, at most 8]
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "States")]
    pub forks: Option<usize>,
    /// Give each state a new fork, for a check that leaves data in the kernel or in a running server
    #[arg(long, help_heading = "States")]
    pub fresh_forks: bool,
    #[command(flatten)]
    pub machine: Machine,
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
