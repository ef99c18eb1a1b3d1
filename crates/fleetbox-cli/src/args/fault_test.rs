//! Defines the options of `fleetbox fault test` and `fleetbox fault scenario`.
//!
//! A fault test runs a replicated system while it injects faults, and checks what the clients observe. Each run follows
//! a *plan*, which is a schedule of faults. A *scenario* is a built-in plan, such as isolating the leader.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args as ClapArgs, Command, Id, ValueHint};
use clap_complete::ArgValueCompleter;
use fleetbox::DamageKind;
use fleetbox::testing::{Availability, FaultScenario};

use super::Output;
use super::test::{SetupOptions, VmLabels, VmSource, labels};
use super::value::time;
use crate::complete;

#[derive(Debug, ClapArgs)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct FaultTestArgs {
    /// Test forks of this running cluster, instead of new VMs
    #[arg(conflicts_with_all = options_of_new_vms(), add = ArgValueCompleter::new(complete::names))]
    pub cluster: Option<String>,
    /// Start a member's server. Runs again after each kill or power cut [default: start the VM's container]
    #[arg(long, value_name = "COMMAND", help_heading = "Guest commands",
          required_unless_present_any = ["compose", "container", "cluster", "from"])]
    pub start: Option<String>,
    /// Store `$FLEETBOX_VALUE`. Exit with 0 if it was stored, 99 if it was not, or any other code if unsure
    #[arg(
        long,
        value_name = "COMMAND",
        help_heading = "Guest commands",
        required_unless_present = "client"
    )]
    pub write: Option<String>,
    /// Print the stored values, one on each line
    #[arg(
        long,
        value_name = "COMMAND",
        help_heading = "Guest commands",
        required_unless_present = "client"
    )]
    pub read: Option<String>,
    /// Long-lived client that replaces `--write` and `--read`. It answers the lines `ID write VALUE` and `ID read` with
    /// `ID ok [VALUE...]`, `ID fail` or `ID unknown`
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["write", "read"], help_heading = "Guest commands")]
    pub client: Option<String>,
    /// Exit with 0 if this member is the leader
    #[arg(long, value_name = "COMMAND", help_heading = "Guest commands")]
    pub leader: Option<String>,
    /// Compare and set: store `$FLEETBOX_VALUE` if the current value is `$FLEETBOX_EXPECTED`. Implies `--register`
    #[arg(long, value_name = "COMMAND", help_heading = "Guest commands")]
    pub cas: Option<String>,
    /// Exit with 0 once the cluster has formed. Clients and faults start only after this has succeeded on every member
    #[arg(long, value_name = "COMMAND", help_heading = "Guest commands")]
    pub ready: Option<String>,
    /// Load initial data once, before any fault. The command may add numbers up to 100,000 to the set, and should print
    /// `stored VALUE` for each of them
    #[arg(long, value_name = "COMMAND", help_heading = "Guest commands")]
    pub preload_command: Option<String>,
    /// Define a command that scenarios and plans can run on a member, such as a compaction or an upgrade (repeatable)
    #[arg(long, value_name = "NAME=COMMAND", value_parser = named_command, help_heading = "Guest commands")]
    pub step: Vec<NamedCommand>,

    /// Test a single value that each write replaces, and check linearizability. By default, each write adds to a set
    #[arg(long, help_heading = "Checks")]
    pub register: bool,
    /// Accept stale reads, as long as every member catches up once the faults are healed
    #[arg(long, help_heading = "Checks")]
    pub allow_stale: bool,
    /// Accept reads that return the same value twice
    #[arg(long, help_heading = "Checks")]
    pub allow_duplicates: bool,
    /// Accept that members keep disagreeing about a write whose outcome was unknown
    #[arg(long, help_heading = "Checks")]
    pub allow_divergence: bool,
    /// Restart a server that exits with one of these comma-separated codes, instead of failing the test. For a signal,
    /// use 128 plus its number
    #[arg(long, value_name = "CODES", value_delimiter = ',', help_heading = "Checks")]
    pub allow_exit: Vec<u8>,
    /// Require every member to answer reads [default: required only if they all do in the run without faults]
    #[arg(long, help_heading = "Checks")]
    pub require_all_reads: bool,
    /// When writes must succeed: while a `majority` is connected, or once `healed`. `auto` is `majority` if an isolated
    /// leader gets replaced
    #[arg(long, value_name = "WHEN", default_value = "auto", value_parser = availability(), help_heading = "Checks")]
    pub availability: Availability,
    /// Host shell command that does an extra check of each run. The file `$FLEETBOX_HISTORY` lists the run's operations
    /// in Jepsen's JSON format
    #[arg(long, value_name = "COMMAND", help_heading = "Checks")]
    pub check: Option<String>,
    /// Timeout for the linearizability checker, and for `--check`
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = time, help_heading = "Checks")]
    pub check_timeout: Duration,
    /// Ignore kernel failures, and crashes of processes other than the server, that match this regular expression
    /// (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Checks")]
    pub allow_health: Vec<String>,
    /// Report the test as inconclusive if there are warnings
    #[arg(long, help_heading = "Checks")]
    pub strict: bool,

    /// Comma-separated scenarios to run; `fault scenario --help` lists them [default: all that apply to this test]
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = scenario(), hide_possible_values = true, help_heading = "Faults")]
    pub scenarios: Option<Vec<FaultScenario>>,
    /// Run only random plans
    #[arg(long, conflicts_with = "scenarios", help_heading = "Faults")]
    pub no_scenarios: bool,
    /// Also damage these guest files on a minority of members: a file, a directory or a pattern (repeatable)
    #[arg(long, value_name = "PATTERN", help_heading = "Faults")]
    pub damage: Vec<String>,
    /// Comma-separated kinds of damage [default: all]
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = damage_kind(), requires = "damage", help_heading = "Faults")]
    pub damage_kinds: Option<Vec<DamageKind>>,
    /// Number of random plans to run after the scenarios
    #[arg(long, value_name = "COUNT", default_value = "3", help_heading = "Faults")]
    pub max_plans: usize,
    /// Seed of the first random plan [default: random]
    #[arg(long, value_name = "NUMBER", help_heading = "Faults")]
    pub seed: Option<u64>,
    /// Do not start another plan once the test has run for this long, including its setup. The first plan always runs
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Faults")]
    pub max_time: Option<Duration>,
    /// Run only this plan, such as one saved with a finding, instead of scenarios and random plans
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, help_heading = "Faults")]
    pub plan: Option<PathBuf>,
    /// Number of runs to spend on shrinking a failing plan to a smaller one that still fails
    #[arg(long, value_name = "COUNT", default_value = "5", help_heading = "Faults")]
    pub shrink_runs: usize,
    /// Number of times to repeat the shrunk plan, or to run `--plan`
    #[arg(long, value_name = "COUNT", default_value = "3", help_heading = "Faults")]
    pub repeats: usize,
    /// How long a failover or a recovery may take. The first start of the servers may take twice as long
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = time, help_heading = "Faults")]
    pub recovery_timeout: Duration,

    /// Number of writers on each member. There are as many readers
    #[arg(long, value_name = "COUNT", default_value = "1", help_heading = "Clients")]
    pub clients: usize,
    /// Minimum time from the start of one operation of a client to the start of its next [default: 50ms, or none with
    /// `--client`]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Clients")]
    pub interval: Option<Duration>,
    /// Make this many writes once, before any fault
    #[arg(long, value_name = "COUNT", default_value = "0", help_heading = "Clients")]
    pub preload: usize,
    /// Also send `ID cas EXPECTED VALUE` to `--client`. Implies `--register`
    #[arg(long, help_heading = "Clients")]
    pub client_cas: bool,
    /// Give up on an operation after this long [default: three times the slowest operation without faults, at least 5s,
    /// and longer for reads of a large set]
    #[arg(long, value_name = "TIME", value_parser = time, help_heading = "Clients")]
    pub operation_timeout: Option<Duration>,

    /// Comma-separated VM labels, or a count for node-1, node-2 and so on [default: 3]
    #[arg(long, value_name = "LABELS", value_parser = labels, help_heading = "Test")]
    pub vms: Option<VmLabels>,
    /// Comma-separated VMs that run the servers and clients [default: all]
    #[arg(long, value_name = "LABELS", value_delimiter = ',', help_heading = "Test")]
    pub members: Vec<String>,
    /// Number of plans to run in parallel, across all hosts [default: as many as the idle cores allow, or one per pod]
    #[arg(long, value_name = "COUNT", help_heading = "Test")]
    pub jobs: Option<usize>,
    /// Start the servers anew for each run. By default, they start once and each run forks them
    #[arg(long, help_heading = "Test")]
    pub fresh_servers: bool,
    #[command(flatten)]
    pub setup: SetupOptions,
    #[command(flatten)]
    pub source: VmSource,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct ScenarioArgs {
    /// Scenario name. Some need `--durable`, `--damage` or `--step` to run
    #[arg(value_name = "NAME", value_parser = scenario())]
    pub scenario: FaultScenario,
    /// Comma-separated labels of the members, or a count for node-1, node-2 and so on
    #[arg(long, value_name = "LABELS", default_value = "3", value_parser = labels)]
    pub vms: VmLabels,
    /// How long each fault lasts. A real test uses twice the failover time that it has measured
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = time)]
    pub fault_length: Duration,
    /// Name members instead of roles such as `@leader`, as when the leader is unknown
    #[arg(long)]
    pub no_leader: bool,
    /// Plan for a test that uses `--client` without `--interval`, in which `lagging-follower` waits longer
    #[arg(long)]
    pub unthrottled: bool,
    /// Name of a step, as given to `fault test --step` (repeatable)
    #[arg(long, value_name = "NAME")]
    pub step: Vec<String>,
    /// Guest files to damage, as in `fault test --damage` (repeatable)
    #[arg(long, value_name = "PATTERN")]
    pub damage: Vec<String>,
    /// Which plan to print, if the scenario has several
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    pub number: NonZeroUsize,
    #[command(flatten)]
    pub output: Output,
}

/// A parsed `--step NAME=COMMAND`.
#[derive(Debug, Clone)]
pub(crate) struct NamedCommand {
    pub name: String,
    pub command: String,
}

fn named_command(text: &str) -> Result<NamedCommand, &'static str> {
    let (name, command) = text.split_once('=').ok_or("not of the form NAME=COMMAND")?;
    Ok(NamedCommand { name: name.to_owned(), command: command.to_owned() })
}

/// The IDs of all options that describe new VMs, which conflict with the name of an existing cluster. They are read
/// from the definitions, by adding those to an empty command.
fn options_of_new_vms() -> Vec<Id> {
    let command = VmSource::augment_args(Command::new(""));
    let command = SetupOptions::augment_args(command);
    let mut ids: Vec<Id> = command.get_arguments().map(|option| option.get_id().clone()).collect();
    // `--vms` is a field of `FaultTestArgs` itself, so neither group contains it.
    ids.push(Id::from("vms"));
    ids
}

fn availability() -> impl TypedValueParser<Value = Availability> {
    one_of(
        vec![Availability::Auto, Availability::Majority, Availability::Healed],
        Availability::as_str,
    )
}

fn scenario() -> impl TypedValueParser<Value = FaultScenario> {
    one_of(FaultScenario::all().collect(), FaultScenario::as_str)
}

pub(super) fn damage_kind() -> impl TypedValueParser<Value = DamageKind> {
    one_of(DamageKind::all().collect(), DamageKind::as_str)
}

/// A parser that accepts the name of one of `values`. clap also lists these names in help and completions.
fn one_of<T: Copy + Send + Sync + 'static>(
    values: Vec<T>,
    name_of: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    let names = PossibleValuesParser::new(values.iter().copied().map(name_of));
    names.try_map(move |name| {
        values.iter().copied().find(|value| name_of(*value) == name).ok_or("unknown value")
    })
}
