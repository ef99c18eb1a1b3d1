//! Defines the options of `fleetbox test`, and of the commands that test scripts use most: `wait` and `health`.
//!
//! `fault test` shares two groups of them: [`VmSource`] describes the VMs, and [`SetupOptions`] the cached setup that
//! prepares them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args as ClapArgs, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use fleetbox::__private::value::Refused;

use super::Output;
use super::value::{count, port, time, variable};
use super::vm_names::VmNames;
use super::vm_options::VmOptions;
use crate::complete;

#[derive(Debug, ClapArgs)]
pub(crate) struct TestArgs {
    /// Comma-separated VM labels, or a count for node-1, node-2 and so on [default: vm]
    #[arg(long, value_name = "LABELS", value_parser = labels, help_heading = "Test")]
    pub vms: Option<VmLabels>,
    /// Test name, used for the VMs and the failure page [default: the command's name]
    #[arg(long, help_heading = "Test")]
    pub name: Option<String>,
    #[command(flatten)]
    pub setup: SetupOptions,
    /// Host shell command to run after the test has passed or failed, before the VMs are removed. `--setup-timeout`
    /// also applies to it
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub teardown: Option<String>,
    /// Timeout for the command [default: `FLEETBOX_TEST_TIMEOUT`, or none]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Test")]
    pub test_timeout: Option<Duration>,
    /// Run the command inside the cluster's network, like `net run`
    #[arg(long, help_heading = "Test")]
    pub in_network: bool,
    /// Ignore guest health problems that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Test")]
    pub allow_health: Vec<String>,
    /// Fail instead of warning if the test probably checked nothing, the kernel logged an unknown report, or a guest
    /// reset itself
    #[arg(long, help_heading = "Test")]
    pub strict: bool,
    /// Add a group to the Ansible inventory, with these VMs or all of them (repeatable)
    #[arg(long, value_name = "NAME[=LABELS]", value_parser = group, help_heading = "Test")]
    pub group: Vec<InventoryGroup>,
    /// Let the pytest plugin ask for a verdict after each of its tests. This command then ignores Ctrl-C, and ends when
    /// standard input closes
    #[arg(long, hide = true)]
    pub in_parts: bool,
    /// Command that the failure bundle suggests for rerunning the test, for use by test frameworks
    #[arg(long, value_name = "COMMAND", hide = true)]
    pub reproduce: Option<String>,
    #[command(flatten)]
    pub source: VmSource,
    /// Host program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND", value_hint = ValueHint::CommandWithArguments)]
    pub command: Vec<OsString>,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct SetupOptions {
    /// Host shell command that prepares the VMs. It runs once, and later tests fork the result
    #[arg(long, value_name = "COMMAND", help_heading = "Test")]
    pub setup: Option<String>,
    /// A file or directory that the setup depends on, besides the ones that fleetbox detects (repeatable)
    #[arg(long, value_name = "PATH", requires = "setup", help_heading = "Test")]
    pub setup_input: Vec<PathBuf>,
    /// Promise that the setup reads only the inputs that you declare or that fleetbox detects, so that other changes in
    /// the project never rerun it
    #[arg(long, requires = "setup", help_heading = "Test")]
    pub setup_inputs_complete: bool,
    /// Pattern for the file names of pytest's test modules, which do not count as inputs of the setup
    #[arg(long, value_name = "PATTERN", requires = "setup", hide = true)]
    pub setup_test_files: Vec<String>,
    /// Do not rerun the setup for changes to paths that match this glob pattern. Write `$PATTERN` to match environment
    /// variables instead (repeatable)
    #[arg(long, value_name = "PATTERN", requires = "setup", help_heading = "Test")]
    pub setup_exclude: Vec<String>,
    /// Run the setup again when this environment variable changes (repeatable)
    #[arg(long, value_name = "NAME", value_parser = variable_name, requires = "setup", help_heading = "Test")]
    pub setup_env: Vec<String>,
    /// Set a variable for the setup, and keep a separate snapshot for each value (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = variable, requires = "setup", help_heading = "Test")]
    pub setup_value: Vec<(String, String)>,
    /// JSON object with the digests of a setup function's code and values, by name
    #[arg(long, value_name = "JSON", value_parser = setup_parts, requires = "setup", hide = true)]
    pub setup_parts: Vec<BTreeMap<String, String>>,
    /// Run the setup even if its snapshot is up to date
    #[arg(long, requires = "setup", help_heading = "Test")]
    pub rerun_setup: bool,
    /// Name for the setup, used in messages. If the command changes but the name stays, the new snapshot replaces the
    /// old one [default: the command]
    #[arg(long, value_name = "NAME", requires = "setup", help_heading = "Test")]
    pub setup_name: Option<String>,
    /// Timeout for the setup
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "30m", help_heading = "Test")]
    pub setup_timeout: Duration,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct VmSource {
    #[command(flatten)]
    pub machine: VmOptions,
    /// Use one VM for each service of this Compose file or project directory. Bind mounts are copies
    #[arg(long, value_name = "FILE", value_hint = ValueHint::AnyPath, conflicts_with_all = ["vms", "from", "container"],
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
    /// Boot the VMs instead of restoring them from a golden snapshot
    #[arg(long, help_heading = "Startup")]
    pub cold: bool,
    /// Fork the VMs of this snapshot
    #[arg(long, value_name = "SNAPSHOT", conflicts_with_all = ["setup", "cold"], help_heading = "Startup",
          add = ArgValueCompleter::new(complete::snapshots))]
    pub from: Option<String>,
}

/// The *labels* of a test's VMs, such as `web`. The test uses these instead of the VMs' generated, unique names.
#[derive(Debug, Clone)]
pub(crate) struct VmLabels(pub Vec<String>);

/// Parses `--vms`: a number of VMs, or their comma-separated labels.
pub(super) fn labels(text: &str) -> Result<VmLabels, Refused> {
    let is_count = text.bytes().all(|byte| byte.is_ascii_digit());
    if is_count {
        let numbers = 1..=count(text)?;
        return Ok(VmLabels(numbers.map(|number| format!("node-{number}")).collect()));
    }
    Ok(VmLabels(split_labels(text)))
}

fn split_labels(text: &str) -> Vec<String> {
    text.split(',').map(|label| label.trim().to_owned()).collect()
}

/// A parsed `--group`: a group of VMs in the Ansible inventory that the test's command gets.
#[derive(Debug, Clone)]
pub(crate) struct InventoryGroup {
    pub name: String,
    /// The labels of the group's VMs. An empty list means all VMs.
    pub members: Vec<String>,
}

fn group(text: &str) -> Result<InventoryGroup, Refused> {
    let (name, members) = match text.split_once('=') {
        Some((name, labels)) => (name, split_labels(labels)),
        None => (text, Vec::new()),
    };
    let has_valid_characters = name.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c));
    // Ansible defines the groups `all` and `ungrouped` itself.
    if !has_valid_characters || ["", "all", "ungrouped"].contains(&name) {
        return Err(Refused::new(
            "not a valid group name",
            "use a group such as webservers=web-1,web-2",
        ));
    }
    Ok(InventoryGroup { name: name.to_owned(), members })
}

fn variable_name(text: &str) -> Result<String, Refused> {
    if text.contains('=') {
        return Err(Refused::new(
            "not the name of a variable",
            "use --setup-value for a KEY=VALUE pair",
        ));
    }
    // Parsing it as an assignment of an empty value checks the name.
    let (name, _) = variable(&format!("{text}="))?;
    Ok(name)
}

fn setup_parts(text: &str) -> serde_json::Result<BTreeMap<String, String>> {
    serde_json::from_str(text)
}

#[derive(Debug, ClapArgs)]
pub(crate) struct WaitArgs {
    #[command(flatten)]
    pub machines: VmNames,
    #[command(flatten)]
    pub conditions: WaitConditions,
    /// HTTP status that `--http` waits for
    #[arg(long, value_name = "CODE", default_value = "200", requires = "http")]
    pub status: u16,
    /// Wait for any one of the conditions instead of all
    #[arg(long)]
    pub any: bool,
    /// Fail instead of warning if a unit given to `--inactive` has never existed
    #[arg(long)]
    pub strict: bool,
    /// Give up after this long
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = time)]
    pub timeout: Duration,
}

#[derive(Debug, ClapArgs)]
#[group(required = true, multiple = true)]
pub(crate) struct WaitConditions {
    /// The systemd unit is active
    #[arg(long, value_name = "UNIT", help_heading = "Conditions")]
    pub unit: Vec<String>,
    /// The systemd unit is inactive and has not failed
    #[arg(long, value_name = "UNIT", help_heading = "Conditions")]
    pub inactive: Vec<String>,
    /// The TCP port accepts connections on the guest's address
    #[arg(long, value_parser = port, help_heading = "Conditions")]
    pub port: Vec<u16>,
    /// A GET request succeeds
    #[arg(long, value_name = "PORT[/PATH]", value_parser = http_target, help_heading = "Conditions")]
    pub http: Vec<HttpTarget>,
    /// The file exists
    #[arg(long, value_name = "PATH", help_heading = "Conditions")]
    pub file: Vec<String>,
    /// The Unix socket exists
    #[arg(long, value_name = "PATH", help_heading = "Conditions")]
    pub socket: Vec<String>,
    /// The shell command succeeds in the guest
    #[arg(long, help_heading = "Conditions")]
    pub command: Vec<String>,
    /// A journal line matches the regular expression
    #[arg(long, value_name = "PATTERN", help_heading = "Conditions")]
    pub journal: Vec<String>,
    /// A console line matches the regular expression
    #[arg(long, value_name = "PATTERN", help_heading = "Conditions")]
    pub console: Vec<String>,
    /// The VM's container passes its health check
    #[arg(long, help_heading = "Conditions")]
    pub healthy: bool,
    /// systemd and cloud-init have finished
    #[arg(long, help_heading = "Conditions")]
    pub boot_finished: bool,
}

/// A parsed `--http PORT[/PATH]`. The path always starts with a slash.
#[derive(Debug, Clone)]
pub(crate) struct HttpTarget {
    pub port: u16,
    pub path: String,
}

fn http_target(text: &str) -> Result<HttpTarget, Refused> {
    let (number, path) = text.split_once('/').unwrap_or((text, ""));
    Ok(HttpTarget { port: port(number)?, path: format!("/{path}") })
}

#[derive(Debug, ClapArgs)]
pub(crate) struct HealthArgs {
    #[command(flatten)]
    pub machines: VmNames,
    /// Ignore problems that match this regular expression (repeatable)
    #[arg(long, value_name = "PATTERN")]
    pub allow_health: Vec<String>,
    #[command(flatten)]
    pub output: Output,
}
