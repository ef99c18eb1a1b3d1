//! Defines the options of `fleetbox ssh` and `fleetbox exec`, which run a command in an existing VM.
//!
//! Other commands share two groups of them: [`Process`] says how the command runs, and [`Login`] how fleetbox reaches
//! the guest.

use std::ffi::OsString;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use fleetbox::Via;

use super::value::{directory, variable};
use crate::complete;

/// How the command runs in the guest.
#[derive(Debug, Default, Clone, ClapArgs)]
pub(crate) struct Process {
    /// Set an environment variable (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = variable, help_heading = "Command")]
    pub env: Vec<(String, String)>,
    /// Working directory in the guest [default: the user's home]
    #[arg(short, long, value_name = "DIR", value_parser = directory, help_heading = "Command")]
    pub workdir: Option<String>,
    /// Run as this user or UID; over SSH this uses sudo [default: the login user]
    #[arg(short, long, value_name = "USER", help_heading = "Command")]
    pub user: Option<String>,
    /// Allocate a terminal
    #[arg(short, long, help_heading = "Command")]
    pub tty: bool,
    /// Redirect the command's standard input from /dev/null
    #[arg(short, long, conflicts_with = "tty", help_heading = "Command")]
    pub no_stdin: bool,
    // Accepted because Docker users type `-it`. It has no effect, since standard input is forwarded by default.
    #[arg(short, long, hide = true)]
    pub interactive: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Ssh {
    /// Allocate a terminal (implied for a login shell)
    #[arg(short, long)]
    pub tty: bool,
    /// Redirect the command's standard input from /dev/null
    #[arg(short, long, conflicts_with = "tty")]
    pub no_stdin: bool,
    #[command(flatten)]
    pub login: Login,
    /// VM name
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// Shell command; multiple arguments are joined with spaces [default: a login shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Exec {
    #[command(flatten)]
    pub process: Process,
    #[command(flatten)]
    pub login: Login,
    /// VM name
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// Program and arguments, passed unchanged and not interpreted by a shell
    #[arg(
        required = true,
        trailing_var_arg = true,
        value_name = "COMMAND",
        value_hint = ValueHint::CommandWithArguments
    )]
    pub command: Vec<OsString>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Login {
    /// Use a new SSH connection and close it afterwards. By default, commands share a connection that stays open for 5
    /// minutes
    #[arg(long)]
    pub new_login: bool,
    /// How to reach the guest: `ssh`, or `agent`, which works without the guest's network, sshd or sudo [default:
    /// `FLEETBOX_VIA`, or ssh]
    #[arg(long, value_name = "WAY")]
    pub via: Option<Via>,
}
