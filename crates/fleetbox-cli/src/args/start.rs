//! Defines the options of the commands that start VMs: `up` for lasting VMs, and `run` and `runner` for temporary ones.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;

use super::Output;
use super::process::Process;
use super::value::{count, time};
use super::vm_options::VmOptions;
use crate::complete;

#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Up {
    /// VM names, or cluster names with `-n`. VMs listed together form a cluster: they can reach each other by name, and
    /// either all of them start or none do. With `--compose`, the cluster's name (by default, the project's name)
    // `--compose` removes the default, so that an empty list can stand for the Compose project's name.
    #[arg(default_value = "default", default_value_if("compose", ArgPredicate::IsPresent, None), value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Start a cluster of VMs named NAME-1 to NAME-COUNT
    #[arg(short = 'n', long, value_name = "COUNT", value_parser = count, help_heading = "Startup")]
    pub count: Option<usize>,
    /// Maximum number of VMs to boot at once [default: one per core, at least 2]
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "Startup")]
    pub at_once: Option<usize>,
    #[command(flatten)]
    pub machine: VmOptions,
    /// Skip the boot by restoring a golden snapshot, which is created once for each VM configuration
    #[arg(long, conflicts_with = "from", help_heading = "Startup")]
    pub warm: bool,
    /// Fork this snapshot; a snapshot of several VMs starts a cluster
    #[arg(long, value_name = "SNAPSHOT", conflicts_with = "count", help_heading = "Startup",
          add = ArgValueCompleter::new(complete::snapshots))]
    pub from: Option<String>,
    /// Start one VM for each service of this Compose file or project directory, and forward its published ports. Bind
    /// mounts are copies
    #[arg(long, value_name = "FILE", value_hint = ValueHint::AnyPath, conflicts_with_all = ["count", "from", "container"],
          help_heading = "Container")]
    pub compose: Option<PathBuf>,
    /// Start only these comma-separated Compose services, and their dependencies
    #[arg(
        long,
        alias = "service",
        value_name = "NAMES",
        value_delimiter = ',',
        requires = "compose",
        help_heading = "Container"
    )]
    pub services: Vec<String>,
    /// Use a durable disk: a power cut loses exactly the writes that the guest has not flushed
    #[arg(long, help_heading = "VM")]
    pub durable: bool,
    /// Print the duration of each startup stage and the guest's own boot times to standard error
    #[arg(long, help_heading = "Output")]
    pub timings: bool,
    /// Do not print startup progress
    #[arg(short, long, help_heading = "Output")]
    pub quiet: bool,
    /// Give each VM an address that is reachable from the host until the cluster's last VM stops (requires root)
    #[arg(long, help_heading = "Network")]
    pub host_routable: bool,
    #[command(flatten)]
    pub output: Output,
}

/// How the guest's health affects the exit code.
#[derive(Debug, ClapArgs)]
pub(crate) struct Health {
    /// Fail on any health problem, such as a kernel WARNING, a crashed process or a failed unit. By default, only a
    /// panic, oops, BUG or sanitizer report fails the command, and `run` only fails on these if you pass `--kernel` or
    /// `--modules`
    #[arg(long, help_heading = "Health")]
    pub strict_health: bool,
    /// Ignore guest health problems that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Health")]
    pub allow_health: Vec<String>,
}

/// The options that make host files visible in the guest.
#[derive(Debug, ClapArgs)]
pub(crate) struct HostFiles {
    /// Make the workspace and this host path visible in the guest, at the same paths (repeatable). The guest's changes
    /// stay in the guest
    #[arg(long, value_name = "PATH", help_heading = "Command")]
    pub share: Vec<PathBuf>,
    /// Run in the host's root file system, so that make, cargo and compilers work. Home directories are hidden, except
    /// for the workspace and toolchains
    #[arg(long, help_heading = "Command")]
    pub host_root: bool,
}

impl HostFiles {
    /// Whether the user gave `--share` or `--host-root`.
    pub(crate) fn is_requested(&self) -> bool {
        self.host_root || !self.share.is_empty()
    }
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Run {
    #[command(flatten)]
    pub machine: VmOptions,
    /// Boot the VM instead of restoring it from a golden snapshot
    #[arg(long, help_heading = "Startup")]
    pub cold: bool,
    #[command(flatten)]
    pub process: Process,
    #[command(flatten)]
    pub host_files: HostFiles,
    /// Give up on the command after this long, show the kernel stacks of blocked tasks, and exit with 124
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Command")]
    pub command_timeout: Option<Duration>,
    #[command(flatten)]
    pub health: Health,
    /// Do not print startup progress
    #[arg(short, long, help_heading = "Output")]
    pub quiet: bool,
    /// Program and arguments, passed unchanged. A single argument is run as a shell command. A host program given as
    /// `./NAME` is copied into the VM first [default: a login shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Runner {
    #[command(flatten)]
    pub machine: VmOptions,
    /// Boot the VM instead of restoring it from a golden snapshot
    #[arg(long, help_heading = "Startup")]
    pub cold: bool,
    /// Run the program as root
    #[arg(long, help_heading = "Command")]
    pub sudo: bool,
    /// Redirect the command's standard input from /dev/null
    #[arg(short, long, help_heading = "Command")]
    pub no_stdin: bool,
    /// Forward this environment variable (repeatable). By default, all are forwarded except session variables such as
    /// HOME, but a VM on a remote host gets only a few
    #[arg(long, value_name = "NAME", help_heading = "Command")]
    pub env: Vec<String>,
    /// After the run, copy this guest file or directory to the same path on the host (repeatable). Coverage profiles,
    /// Go's profiles and new insta snapshots are always collected
    #[arg(long, value_name = "PATH", help_heading = "Command")]
    pub collect: Vec<String>,
    #[command(flatten)]
    pub host_files: HostFiles,
    /// Instead of sharing the workspace, copy the program and its Cargo package, without hidden files and build output
    #[arg(long, conflicts_with_all = ["share", "host_root"], help_heading = "Command")]
    pub copy: bool,
    /// Like `--copy`, but leave the package directory empty
    #[arg(long, conflicts_with_all = ["share", "host_root"], help_heading = "Command")]
    pub no_sources: bool,
    /// Give up on the program after this long, show its threads' kernel stacks, and exit with 124
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Command")]
    pub command_timeout: Option<Duration>,
    #[command(flatten)]
    pub health: Health,
    /// Do not print startup progress
    #[arg(short, long, help_heading = "Output")]
    pub quiet: bool,
    /// Path to the program on the host
    #[arg(value_hint = ValueHint::ExecutablePath)]
    pub program: PathBuf,
    /// Arguments for the program, even if they look like fleetbox options. If they include `--list`, the program runs
    /// on the host instead
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    pub arguments: Vec<OsString>,
}
