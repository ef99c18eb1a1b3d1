//! Owns the grammar of commands that start machines. It must not run commands.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;

use super::Output;
use super::machine::Machine;
use super::process::Process;
use super::value::count;
use crate::complete;

#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Up {
    /// Names of machines; with -n, names of clusters. Several machines form one cluster: they reach each other by name,
    /// and either all of them start or none
    #[arg(default_value = "default", value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Start the cluster NAME with the machines NAME-1 to NAME-COUNT
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = count, help_heading = "Start")]
    pub count: Option<usize>,
    /// Boot at most this many machines at once [default: one per core, at least 2]
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "Start")]
    pub at_once: Option<usize>,
    #[command(flatten)]
    pub machine: Machine,
    /// Restore the machine from a golden machine, which booted once for all machines of the same kind, instead of
    /// booting it
    #[arg(long, conflicts_with = "from", help_heading = "Start")]
    pub warm: bool,
    /// Start a copy of this snapshot: one machine, or a cluster if the snapshot has several machines
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "count", help_heading = "Start",
          add = ArgValueCompleter::new(complete::snapshots))]
    pub from: Option<String>,
    /// Make a power cut lose exactly the writes that the guest did not flush
    #[arg(long, help_heading = "Machine")]
    pub durable: bool,
    /// Print to standard error how long each stage of the start took, and the guest's own boot times
    #[arg(long, help_heading = "Output")]
    pub timings: bool,
    /// Give each machine an address that this host can reach until the last machine of the cluster ends; needs root
    #[arg(long, help_heading = "Network")]
    pub host_routable: bool,
    #[command(flatten)]
    pub output: Output,
}

/// How the guest's health affects the exit code.
#[derive(Debug, ClapArgs)]
pub(crate) struct Health {
    /// Fail on any health problem, such as a kernel WARNING, a crashed process or a failed unit [default: only a panic, oops, BUG
    /// or sanitizer report fails `runner` and `run --kernel`]
    #[arg(long, help_heading = "Health")]
    pub strict_health: bool,
    /// Ignore problems of the guest that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Health")]
    pub allow_health: Vec<String>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Run {
    #[command(flatten)]
    pub machine: Machine,
    /// Boot the machine, instead of restoring it from a golden machine that booted once for all machines of the same
    /// kind
    #[arg(long, help_heading = "Start")]
    pub cold: bool,
    #[command(flatten)]
    pub process: Process,
    #[command(flatten)]
    pub health: Health,
    /// Do not print the progress of the start
    #[arg(short, long, help_heading = "Output")]
    pub quiet: bool,
    /// The program and its arguments, passed on unchanged; a single word is run as a shell command. A program
    /// `./NAME` of this host is copied in first [default: a login shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Runner {
    #[command(flatten)]
    pub machine: Machine,
    /// Boot the machine, instead of restoring it from a golden machine that booted once for all machines of the same
    /// kind
    #[arg(long, help_heading = "Start")]
    pub cold: bool,
    /// Run the program as root
    #[arg(long, help_heading = "Command")]
    pub sudo: bool,
    /// Do not read standard input; the command gets /dev/null instead
    #[arg(short, long, help_heading = "Command")]
    pub no_stdin: bool,
    /// Also pass this environment variable (repeatable). Rust, cargo and nextest variables are always passed
    #[arg(long, value_name = "NAME", help_heading = "Command")]
    pub env: Vec<String>,
    /// Afterwards copy this file or directory of the guest to the same path on this host (repeatable). Coverage profiles
    /// and new insta snapshots always come back
    #[arg(long, value_name = "PATH", help_heading = "Command")]
    pub collect: Vec<String>,
    /// Do not copy the package's directory into the guest [default: under cargo, copy it without hidden files and build output]
    #[arg(long, help_heading = "Command")]
    pub no_sources: bool,
    #[command(flatten)]
    pub health: Health,
    /// Do not print the progress of the start
    #[arg(short, long, help_heading = "Output")]
    pub quiet: bool,
    /// Path of the program on this host
    #[arg(value_hint = ValueHint::ExecutablePath)]
    pub program: PathBuf,
    /// Arguments of the program. If `--list` is among them, the program runs on this host instead
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    pub arguments: Vec<OsString>,
}
