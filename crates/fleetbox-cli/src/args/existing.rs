//! Owns the grammar of commands about existing machines. It must not run commands.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;

use super::Output;
use super::value::{Side, address, bytes, port, side, time, time_or_zero};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Down {
    /// Names of machines or clusters
    #[arg(required_unless_present = "all", value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Stop all VMs, including those of running tests
    #[arg(long, conflicts_with = "names")]
    pub all: bool,
    /// Cut the power of a machine that has not shut down within this time; 0 cuts it at once [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = time_or_zero)]
    pub grace: Option<Duration>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Restart {
    /// Names of machines or clusters
    #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Ls {
    /// Names of machines or clusters [default: all machines]
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Print names only
    #[arg(short, long, conflicts_with = "output")]
    pub quiet: bool,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Inspect {
    /// Names of machines or clusters
    #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Cp {
    /// A path on this host, or NAME:PATH in a machine. A relative or empty PATH starts at the home directory of the
    /// machine's user
    #[arg(value_hint = ValueHint::AnyPath, value_parser = side, add = ArgValueCompleter::new(complete::sides))]
    pub from: Side,
    /// A path on this host, or NAME:PATH in a machine. If it is an existing directory, the copy is put into it
    #[arg(value_hint = ValueHint::AnyPath, value_parser = side, add = ArgValueCompleter::new(complete::sides))]
    pub to: Side,
    /// Copy to exactly this path even if it is a directory, and create its parents
    #[arg(long)]
    pub exact: bool,
    #[command(flatten)]
    pub login: super::process::Login,
    /// Copy at most this much from a machine; a number alone is bytes [default: 64G]
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Limits")]
    pub max_bytes: Option<u64>,
    /// Copy at most this many files, directories and links from a machine [default: 1000000]
    #[arg(long, value_name = "COUNT", help_heading = "Limits")]
    pub max_entries: Option<u64>,
    /// Give up a copy from a machine after this time [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Limits")]
    pub timeout: Option<Duration>,
}

impl Cp {
    /// Whether the user gave any limit.
    pub(crate) fn limited(&self) -> bool {
        self.max_bytes.is_some() || self.max_entries.is_some() || self.timeout.is_some()
    }
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Names {
    /// Names of machines or clusters [default: all machines]
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Logs {
    /// Name of the machine
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// Keep printing new output until the machine stops
    #[arg(short, long)]
    pub follow: bool,
    /// Print only the last LINES lines
    #[arg(long, short = 'n', value_name = "LINES")]
    pub tail: Option<usize>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Port {
    /// Name of the machine
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// TCP port of the machine
    #[arg(value_parser = port)]
    pub port: u16,
    /// Listen on this loopback address; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0", value_parser = address)]
    pub listen: SocketAddr,
    /// Listen on this address of the host, loopback or not: whoever can reach it can reach the machine's port
    #[arg(long, value_name = "ADDRESS", value_parser = address, conflicts_with = "listen")]
    pub publish: Option<SocketAddr>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Rm {
    /// Names of machines or clusters
    #[arg(required_unless_present = "all", value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Delete all VMs, including those of running tests
    #[arg(long, conflicts_with = "names")]
    pub all: bool,
    /// Do not ask
    #[arg(short, long)]
    pub yes: bool,
    /// Do not ask, and ignore names that do not exist
    #[arg(short, long)]
    pub force: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Console {
    /// Name of the machine
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Dump {
    /// Name of the machine
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// The file to write: an ELF core, as large as the memory
    pub file: std::path::PathBuf,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Resume {
    /// Names of the tests' machines or clusters [default: all]
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}
