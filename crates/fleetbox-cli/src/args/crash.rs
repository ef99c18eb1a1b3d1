//! Owns the grammar of `crash`. It must not run commands.

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::testing::FileSystem;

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
    /// Open a shell in a new machine that has the state of a finding at /data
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
pub(crate) struct CrashArgs {
    /// Prepares the machine and the disk; no crash touches what it wrote
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub setup: Option<String>,
    /// Is recorded; it runs or prints `mark TEXT` after each thing that the program has acknowledged
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub workload: String,
    /// Judges a crash state by its exit code; its standard input has the marks before the crash
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub check: String,
    /// Timeout of the set-up, and of the workload
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "10m", help_heading = "Test")]
    pub workload_timeout: Duration,
    /// Timeout of one check, after which its state has failed
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "2m", help_heading = "Test")]
    pub check_timeout: Duration,
    /// Ignore problems of the guest that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Test")]
    pub allow_health: Vec<String>,
    /// File system of /data
    #[arg(long, value_name = "TYPE", default_value = "ext4", value_parser = file_systems(), help_heading = "Recording")]
    pub fs: FileSystem,
    /// Options of its mount
    #[arg(long, value_name = "OPTIONS", default_value = "defaults", help_heading = "Recording")]
    pub mount_options: String,
    /// Its size; a number alone is GiB
    #[arg(long, value_name = "SIZE", default_value = "1G", help_heading = "Recording")]
    pub size: String,
    /// Limit of the recording, at most 1G; a number alone is MiB
    #[arg(long, value_name = "SIZE", default_value = "256M", value_parser = amount_mib, help_heading = "Recording")]
    pub limit: u32,
    /// Delay each flush, to catch a program that answers while its flush still runs
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Recording")]
    pub flush_delay: Option<Duration>,
    /// Random subsets of the unflushed blocks at each crash point
    #[arg(long, value_name = "COUNT", default_value = "4", help_heading = "States")]
    pub subsets: usize,
    /// Seed of the subsets
    #[arg(long, value_name = "NUMBER", default_value = "0", help_heading = "States")]
    pub seed: u64,
    /// Tear writes at sectors of 512 bytes [default: at blocks of 4 KiB]
    #[arg(long, help_heading = "States")]
    pub by_sector: bool,
    /// Check only the first so many states
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "States")]
    pub max_states: Option<usize>,
    /// Begin no further state after this time of checking
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "States")]
    pub max_time: Option<Duration>,
    /// Forks that check side by side [default: one per core, at most 8]
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "States")]
    pub forks: Option<usize>,
    /// Give each state a fork of its own, for a check that changes files outside /data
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
