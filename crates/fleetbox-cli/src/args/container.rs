//! Defines the options that run a container in a new VM, and the subcommands of `fleetbox container`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args as ClapArgs, Subcommand, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use fleetbox::__private::value::Refused;

use super::examples;
use super::process::{Login, Process};
use super::value::{time, variable};
use super::vm_names::VmNames;
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct ContainerOptions {
    /// Run a container in the VM: an image reference, or the path of an OCI or Docker archive
    #[arg(long, value_name = "IMAGE", help_heading = "Container")]
    pub container: Option<String>,
    /// Set an environment variable in the container (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = variable, requires = "container", help_heading = "Container")]
    pub container_env: Vec<(String, String)>,
    /// Replace the image's command. Repeat this option for the program and for each of its arguments
    #[arg(
        long,
        value_name = "WORD",
        allow_hyphen_values = true,
        requires = "container",
        help_heading = "Container"
    )]
    pub container_arg: Vec<String>,
    /// Program that replaces the image's entrypoint
    #[arg(long, value_name = "PROGRAM", requires = "container", help_heading = "Container")]
    pub container_entrypoint: Option<String>,
    /// User in the container [default: the image's user]
    #[arg(long, value_name = "USER", requires = "container", help_heading = "Container")]
    pub container_user: Option<String>,
    /// Mount a volume as NAME:PATH, or a copy of a host path as ./HOST:PATH or ./HOST:PATH:ro (repeatable)
    #[arg(long, value_name = "SOURCE:PATH", value_parser = volume, requires = "container", help_heading = "Container")]
    pub volume: Vec<VolumeArgument>,
    /// Shell command that succeeds in the container once it is ready [default: the image's health check]
    #[arg(long, value_name = "COMMAND", requires = "container", help_heading = "Container")]
    pub health_cmd: Option<String>,
    /// How long the container may take to become healthy [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = time, requires = "container", help_heading = "Container")]
    pub container_timeout: Option<Duration>,
    /// Treat the container as a one-off job, and wait until it exits with code 0
    #[arg(long, requires = "container", help_heading = "Container")]
    pub container_job: bool,
}

/// A parsed `--volume`: a named volume, or a copy of a host path. `path` is the mount point in the container.
#[derive(Debug, Clone)]
pub(crate) enum VolumeArgument {
    Named { name: String, path: String },
    Copy { host: String, path: String, is_read_only: bool },
}

/// Parses `--volume`. As in Docker, the source is a host path if it starts with a slash or a dot.
fn volume(text: &str) -> Result<VolumeArgument, Refused> {
    let is_copy = text.starts_with(['/', '.']);
    match text.split(':').collect::<Vec<_>>()[..] {
        [name, path] if !is_copy => {
            Ok(VolumeArgument::Named { name: name.into(), path: path.into() })
        }
        [host, path] | [host, path, "ro"] if is_copy => Ok(VolumeArgument::Copy {
            host: host.into(),
            path: path.into(),
            is_read_only: text.ends_with(":ro"),
        }),
        _ => Err(Refused::new("not a volume", "use NAME:PATH, ./HOST:PATH or ./HOST:PATH:ro")),
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContainerCommand {
    /// Run a program in a VM's container, without a shell
    #[command(after_help = examples::CONTAINER_EXEC)]
    #[command(mut_arg("workdir", |arg| arg.help("Working directory [default: the container's]")))]
    #[command(mut_arg("user", |arg| arg.help("Run as this user or UID [default: the container's]")))]
    Exec {
        #[command(flatten)]
        process: Process,
        #[command(flatten)]
        login: Login,
        /// VM name
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// Program and arguments, passed unchanged
        #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
        command: Vec<OsString>,
    },
    /// Print the output of a VM's container
    #[command(after_help = examples::CONTAINER_LOGS)]
    Logs {
        /// VM name
        #[arg(add = ArgValueCompleter::new(complete::vms))]
        name: String,
        /// Print only the last LINES lines
        #[arg(long, short = 'n', value_name = "LINES")]
        tail: Option<usize>,
    },
    /// Stop containers and leave their VMs running; this does not count as a health problem
    #[command(after_help = examples::CONTAINER_STOP)]
    Stop(VmNames),
    /// Start containers that have stopped or exited
    #[command(after_help = examples::CONTAINER_START)]
    Start(VmNames),
}
