//! Owns the grammar of commands that run something in an existing machine. It must not run commands.

use std::ffi::OsString;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;

use super::value::{directory, variable};
use crate::complete;

/// How the command runs in the guest.
#[derive(Debug, Default, Clone, ClapArgs)]
pub(crate) struct Process {
    /// Set an environment variable of the command (repeatable)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = variable, help_heading = "Command")]
    pub env: Vec<(String, String)>,
    /// Run the command in this directory of the guest [default: the user's home]
    #[arg(short, long, value_name = "DIR", value_parser = directory, help_heading = "Command")]
    pub workdir: Option<String>,
    /// Run the command as this user or uid, using the guest's sudo [default: the machine's login user]
    #[arg(short, long, value_name = "USER", help_heading = "Command")]
    pub user: Option<String>,
    /// Run the command in a terminal
    #[arg(short, long, help_heading = "Command")]
    pub tty: bool,
    /// Do not read standard input; the command gets /dev/null instead
    #[arg(short, long, conflicts_with = "tty", help_heading = "Command")]
    pub no_stdin: bool,
    // Has no effect, because standard input is passed on by default: accepted because people are used to `-it`.
    #[arg(short, long, hide = true)]
    pub interactive: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Ssh {
    /// Run the command in a terminal; a login shell always runs in one
    #[arg(short, long)]
    pub tty: bool,
    /// Do not read standard input; the command gets /dev/null instead
    #[arg(short, long, conflicts_with = "tty")]
    pub no_stdin: bool,
    #[command(flatten)]
    pub login: Login,
    /// Name of the machine
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// The shell command; several words are joined by spaces [default: a login shell]
    #[arg(trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Exec {
    #[command(flatten)]
    pub process: Process,
    #[command(flatten)]
    pub login: Login,
    /// Name of the machine
    #[arg(add = ArgValueCompleter::new(complete::vms))]
    pub name: String,
    /// The program and its arguments, passed on unchanged: no shell interprets them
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
    /// Log in anew, and keep no connection [default: share one that is kept for 5 minutes]
    #[arg(long)]
    pub new_login: bool,
}
