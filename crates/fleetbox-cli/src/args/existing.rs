//! Defines the options of the simple commands that act on existing VMs, such as `down`, `ls`, `cp`, `logs` and `rm`.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;

use super::Output;
use super::value::{CopyEndpoint, address, bytes, copy_endpoint, port, time, time_or_zero};
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct Down {
    /// VM or cluster names
    #[arg(required_unless_present = "all", value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Stop all VMs, including VMs used by running tests
    #[arg(long, conflicts_with = "names")]
    pub all: bool,
    /// How long to wait for a clean shutdown before cutting the power; 0 cuts it immediately [default: 60s]
    #[arg(long, value_name = "TIME", value_parser = time_or_zero)]
    pub grace: Option<Duration>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Restart {
    /// VM or cluster names
    #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// When a VM counts as ready: `ssh` waits for a login, and `agent` for the end of the boot [default:
    /// `FLEETBOX_VIA`, or ssh]
    #[arg(long, value_name = "WAY")]
    pub via: Option<fleetbox::Via>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Ls {
    /// VM or cluster names [default: all VMs]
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
    /// VM or cluster names
    #[arg(required = true, value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Cp {
    /// Source: a host path, or NAME:PATH in a VM. A relative or empty PATH is resolved from the guest user's home
    /// directory
    #[arg(value_hint = ValueHint::AnyPath, value_parser = copy_endpoint, add = ArgValueCompleter::new(complete::copy_endpoints))]
    pub from: CopyEndpoint,
    /// Destination: a host path, or NAME:PATH in a VM. If it is an existing directory, the source is copied into it
    #[arg(value_hint = ValueHint::AnyPath, value_parser = copy_endpoint, add = ArgValueCompleter::new(complete::copy_endpoints))]
    pub to: CopyEndpoint,
    /// Copy to exactly this path, even if it is a directory, and create missing parent directories
    #[arg(long)]
    pub exact: bool,
    /// Read or write the guest's files as root
    #[arg(long)]
    pub sudo: bool,
    #[command(flatten)]
    pub login: super::process::Login,
    /// Maximum size of a copy from a VM (default unit: bytes) [default: 64G]
    #[arg(long, value_name = "SIZE", value_parser = bytes, help_heading = "Limits")]
    pub max_bytes: Option<u64>,
    /// Maximum number of files, directories and links to copy from a VM [default: 1000000]
    #[arg(long, value_name = "COUNT", help_heading = "Limits")]
    pub max_entries: Option<u64>,
    /// Timeout for a copy from a VM [default: 1h]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Limits")]
    pub timeout: Option<Duration>,
}

impl Cp {
    /// Whether the user gave any of the options that limit a copy from a VM. A copy to a VM rejects them.
    pub(crate) fn has_limits(&self) -> bool {
        self.max_bytes.is_some() || self.max_entries.is_some() || self.timeout.is_some()
    }
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Names {
    /// VM or cluster names [default: all VMs]
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Logs {
    /// VM name
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// Keep printing new output until the VM stops
    #[arg(short, long)]
    pub follow: bool,
    /// Print only the last LINES lines
    #[arg(long, short = 'n', value_name = "LINES")]
    pub tail: Option<usize>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Port {
    /// VM name
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// TCP port in the guest
    #[arg(value_parser = port)]
    pub port: u16,
    /// Listen on this loopback address; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0", value_parser = address)]
    pub listen: SocketAddr,
    /// Listen on this host address, which need not be a loopback address. Anyone who can reach it can connect to the
    /// guest port
    #[arg(long, value_name = "ADDRESS", value_parser = address, conflicts_with = "listen")]
    pub publish: Option<SocketAddr>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Rm {
    /// VM or cluster names
    #[arg(required_unless_present = "all", value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
    /// Delete all VMs, including VMs used by running tests
    #[arg(long, conflicts_with = "names")]
    pub all: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Do not ask for confirmation, and ignore names that do not exist
    #[arg(short, long)]
    pub force: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Console {
    /// VM name
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Dump {
    /// VM name
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// Output file: an ELF core dump as large as the VM's memory
    pub file: std::path::PathBuf,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Resume {
    /// VMs or clusters whose tests should resume [default: all]
    #[arg(value_name = "NAME", add = ArgValueCompleter::new(complete::names))]
    pub names: Vec<String>,
}
