//! Defines the command line with clap: every command and option, and its help text. Nothing here runs a command.
//!
//! `main` takes a command line through these steps:
//!
//! 1. `program_words` inserts a `--` before the program of `fleetbox runner`, to protect that program's own options.
//! 2. clap parses the words into [`Args`]. Each variant of [`Command`] has its options in the file of its topic, such
//!    as `net` or `crash`. `vm_options` and `vm_names` are shared by many commands, and `value` parses option values.
//! 3. If the user asked for help, [`help`] renders it with `short_help` (for `-h`) or `command_groups`, and `examples`.
//!    If the command line is invalid, `usage` turns clap's error into a message and a hint.
//!
//! The doc comments on clap's fields and variants are the help texts. After changing one, regenerate the snapshots in
//! `tests/help/` and the manual's command reference (`reference`) with `SNAPSHOTS=overwrite`.

pub(crate) mod additions;
mod command_groups;
pub(crate) mod container;
pub(crate) mod crash;
pub(crate) mod disk;
mod examples;
pub(crate) mod existing;
pub(crate) mod fault;
pub(crate) mod fault_test;
pub(crate) mod image;
pub(crate) mod net;
pub(crate) mod process;
pub(crate) mod program_words;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod released;
mod short_help;
pub(crate) mod snapshot;
pub(crate) mod start;
pub(crate) mod test;
pub(crate) mod usage;
pub(crate) mod value;
mod vm_names;
pub(crate) mod vm_options;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args as ClapArgs, CommandFactory, Parser, Subcommand, ValueEnum};

use self::existing::{
    Console, Cp, Down, Dump, Inspect, Logs, Ls, Names, Port, Restart, Resume, Rm,
};
use self::process::{Exec, Ssh};
use self::start::{Run, Runner, Up};

/// Lists the global options after a command's own options, and before clap's `--help` (999).
const GLOBAL_ORDER: usize = 900;

/// Renders the help that `words` asked for, in our layout. clap returns help as an error, so `error` contains clap's
/// own rendering, and the result is a replacement for it.
pub(crate) fn help(error: &clap::Error, words: &[OsString]) -> Option<clap::Error> {
    // The overview is added only here, because man pages come from the same definition and need a one-line summary.
    let root = Args::command();
    let about = format!("{}\n{}", root.get_about()?, examples::PURPOSES);
    let root = root.about(about);

    let root = if short_help::is_requested(error, words) {
        short_help::shorten(root, "fleetbox")
    } else {
        command_groups::grouped(root)
    };
    // Parsing the words again makes clap render the help of the same subcommand from the changed definition.
    root.try_get_matches_from(words).err()
}

/// Real Linux VMs as test fixtures.
#[derive(Debug, Parser)]
#[command(name = "fleetbox", version, propagate_version = true, subcommand_required = true)]
#[command(max_term_width = 100, after_help = examples::FLEETBOX)]
pub(crate) struct Args {
    /// Show detailed progress and logs (repeat for more)
    #[arg(short, long, action = clap::ArgAction::Count, global = true, display_order = GLOBAL_ORDER)]
    pub verbose: u8,
    /// Use a remote host: `ssh://HOST`, `k8s://NAMESPACE` or a list
    #[arg(long, value_name = "ADDRESS", global = true, display_order = GLOBAL_ORDER)]
    pub host: Option<String>,
    /// Also write errors to this file, as JSON lines
    #[arg(long, value_name = "PATH", global = true, display_order = GLOBAL_ORDER)]
    pub error_file: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start VMs, creating any that do not exist yet
    #[command(visible_alias = "start", after_help = examples::UP)]
    Up(Box<Up>),
    /// Stop VMs, keeping their disks
    #[command(visible_aliases = ["stop", "halt"], after_help = examples::DOWN)]
    Down(Down),
    /// Reboot VMs (or start stopped ones) and wait until they are ready
    #[command(visible_alias = "reboot", after_help = examples::RESTART)]
    Restart(Restart),
    /// List VMs
    #[command(visible_aliases = ["list", "ps"], after_help = examples::LS)]
    Ls(Ls),
    /// Show detailed information about VMs
    #[command(after_help = examples::INSPECT)]
    Inspect(Inspect),
    /// Run a command in a new VM, then delete the VM
    #[command(after_help = examples::RUN)]
    Run(Box<Run>),
    /// Run a host program, such as a test binary, in a new VM (for use as a Cargo runner)
    #[command(after_help = examples::RUNNER)]
    Runner(Box<Runner>),
    /// Run a host command as a test against temporary VMs
    #[command(after_help = examples::TEST)]
    Test(Box<test::TestArgs>),
    /// Wait for conditions in VMs, such as an active unit or an open port
    #[command(after_help = examples::WAIT, override_usage = "fleetbox wait [OPTIONS] <NAME>... <CONDITION>...")]
    Wait(Box<test::WaitArgs>),
    /// Check VMs for kernel errors, crashed processes and failed units
    #[command(after_help = examples::HEALTH)]
    Health(test::HealthArgs),
    /// Prepare a workspace's images, golden snapshots and setups without running its tests
    #[command(after_help = examples::WARM)]
    Warm {
        /// Only prepare tests whose names contain this text (repeatable)
        #[arg(long, value_name = "TEXT")]
        only: Vec<String>,
        /// Also prepare ignored tests
        #[arg(long)]
        include_ignored: bool,
        /// Options to pass to `cargo test`, such as `--workspace`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CARGO_OPTION")]
        options: Vec<String>,
    },
    /// Resume tests that are paused at a breakpoint
    #[command(after_help = examples::RESUME)]
    Resume(Resume),
    /// Open a shell or run a shell command in a VM
    #[command(visible_alias = "shell", after_help = examples::SSH)]
    Ssh(Ssh),
    /// Run a program in a VM, without a shell
    #[command(after_help = examples::EXEC)]
    Exec(Exec),
    /// Control a VM's container: run commands in it, read its logs, stop or start it
    #[command(subcommand, after_help = examples::CONTAINER)]
    Container(container::ContainerCommand),
    /// Copy a file or directory to or from a VM
    #[command(after_help = examples::CP)]
    Cp(Cp),
    /// Print an OpenSSH client configuration for VMs
    #[command(after_help = examples::SSH_CONFIG)]
    SshConfig(Names),
    /// Print a VM's console output
    #[command(after_help = examples::LOGS)]
    Logs(Logs),
    /// Attach to a VM's serial console (type `~.` at the start of a line to detach)
    #[command(after_help = examples::CONSOLE)]
    Console(Console),
    /// Dump a running VM's memory to a file, for analysis with `crash` or `drgn`
    #[command(after_help = examples::DUMP)]
    Dump(Dump),
    /// Attach, detach and grow the disks of a running VM
    #[command(subcommand, after_help = examples::DISK)]
    Disk(disk::DiskCommand),
    /// Forward a host port to a VM
    #[command(after_help = examples::PORT)]
    Port(Port),
    /// Inject and heal network faults, manage NICs and capture packets
    #[command(after_help = examples::NET)]
    Net(net::Net),
    /// Test a replicated system under faults, or inject a fault such as a power cut
    #[command(after_help = examples::FAULT)]
    Fault(fault::Fault),
    /// Test crash consistency by checking the disk states that a power cut could leave
    #[command(subcommand, after_help = examples::CRASH)]
    Crash(crash::CrashCommand),
    /// Delete VMs and their disks
    #[command(visible_aliases = ["remove", "destroy", "delete"], after_help = examples::RM)]
    Rm(Rm),
    /// Remove unusable golden snapshots and anything left behind by killed processes
    #[command(after_help = examples::PRUNE)]
    Prune(Output),
    /// Save, revert to, list and delete snapshots
    #[command(after_help = examples::SNAPSHOT)]
    Snapshot(snapshot::Snapshot),
    /// Manage images
    #[command(after_help = examples::IMAGE)]
    Image(image::Image),
    /// Print a cache key and the paths that are worth caching in CI
    #[command(after_help = examples::CACHE)]
    Cache(CacheArgs),
    /// Check whether this host can run VMs, and suggest fixes
    #[command(after_help = examples::DOCTOR)]
    Doctor(Doctor),
    /// Run VMs for a remote client, over standard input and output
    #[command(after_help = examples::SERVE)]
    Serve {
        /// Communicate over standard input and output
        #[arg(long, required_unless_present = "until_idle")]
        stdio: bool,
        /// Instead of serving, exit once there have been no clients and no VMs for this long (for a pod's main process)
        #[arg(long, value_name = "TIME", value_parser = value::time, conflicts_with = "stdio")]
        until_idle: Option<std::time::Duration>,
    },
    /// Print the version
    #[command(after_help = examples::VERSION)]
    Version(Output),
    /// Print a shell completion script
    #[command(after_help = examples::COMPLETION)]
    Completion {
        /// Shell to generate the script for
        shell: CompletionShell,
    },
    /// Generate man pages
    #[command(after_help = examples::MAN)]
    Man {
        /// Output directory
        directory: PathBuf,
    },
    /// Pass a connection to a VM's port over standard output, for OpenSSH's `ProxyUseFdpass`
    #[command(hide = true)]
    Proxy { name: String, port: u16 },
    /// Keep a connection to a VM open for later commands to reuse
    #[command(hide = true)]
    Keeper { name: String },
    /// Clean up after a test's command
    #[command(hide = true)]
    Guard { directory: PathBuf },
    /// Record when a pytest session began, and which report files it writes
    #[command(hide = true)]
    NoteRun { began_unix_ns: u64, reports: Vec<PathBuf> },
}

impl Command {
    /// Whether the command reacts to Ctrl-C itself, so that `main` must not cancel it. A capture still has to close its
    /// file, and the guard has to outlive the test that it cleans up after.
    pub(crate) fn handles_interrupt(&self) -> bool {
        matches!(
            self,
            Command::Net(net::Net { command: net::NetCommand::Capture { .. } })
                | Command::Guard { .. }
        )
    }

    /// Whether the command runs a program of the user's, and exits with that program's exit code. `main` then exits
    /// with 255 for any error of fleetbox, because the usual codes would look like the program's.
    pub(crate) fn passes_exit_code_on(&self) -> bool {
        matches!(
            self,
            Command::Run(_)
                | Command::Runner(_)
                | Command::Test(_)
                | Command::Ssh(_)
                | Command::Exec(_)
                | Command::Container(container::ContainerCommand::Exec { .. })
                | Command::Crash(crash::CrashCommand::Shell { .. })
                | Command::Net(net::Net { command: net::NetCommand::Run { .. } })
        )
    }

    /// Whether to remove the leftovers of killed processes first, as commands that look at VMs, images or snapshots do.
    /// The exceptions are `prune`, which lists what it removes, the commands that need no VM, and those that only other
    /// programs start.
    pub(crate) fn prunes_first(&self) -> bool {
        !matches!(
            self,
            Command::Prune(_)
                | Command::Serve { .. }
                | Command::Keeper { .. }
                | Command::Guard { .. }
                | Command::NoteRun { .. }
                | Command::Version(_)
                | Command::Completion { .. }
                | Command::Man { .. }
                | Command::Proxy { .. }
        )
    }

    /// Whether the command needs an existing VM, so that a "not found" error should say how to create one.
    pub(crate) fn needs_existing_vm(&self) -> bool {
        matches!(
            self,
            Command::Ssh(_)
                | Command::Exec(_)
                | Command::Container(_)
                | Command::Cp(_)
                | Command::Console(_)
                | Command::Port(_)
                | Command::Proxy { .. }
        )
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum CompletionShell {
    Bash,
    Elvish,
    Fish,
    Powershell,
    Zsh,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    #[value(alias = "table")]
    Text,
    Json,
}

#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct Output {
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text", help_heading = "Output")]
    pub output: Format,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct CacheArgs {
    /// Print only the key
    #[arg(long, conflicts_with_all = ["paths", "output"])]
    pub key: bool,
    /// Print only the paths, one per line
    #[arg(long, conflicts_with = "output")]
    pub paths: bool,
    #[command(flatten)]
    pub output: Output,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Doctor {
    /// Also boot, fork, reboot, power-cut and stop temporary VMs using this image [default: debian-12]
    #[arg(long, value_name = "IMAGE", num_args = 0..=1, default_missing_value = fleetbox::DEFAULT_IMAGE)]
    #[arg(add = clap_complete::ArgValueCompleter::new(crate::complete::images))]
    pub boot: Option<String>,
    /// With `--boot`, also fail if guests would be emulated, a fallback backend would be used, or forking does not work
    #[arg(long, requires = "boot")]
    pub strict: bool,
    /// With `--boot`, also try a lean boot, a crash test of a systemd service, and a container
    #[arg(long, requires = "boot")]
    pub full: bool,
    /// Container image or archive to try with `--full`. The container must keep running, and must contain a shell
    #[arg(
        long,
        value_name = "IMAGE",
        default_value = "docker.io/library/redis:8",
        requires = "full"
    )]
    pub container: String,
    #[command(flatten)]
    pub output: Output,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parsed(words: &[&str]) -> Command {
        Args::try_parse_from(std::iter::once("fleetbox").chain(words.iter().copied()))
            .unwrap()
            .command
    }

    #[test]
    fn the_grammar_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn aliases_are_the_ones_people_type() {
        for words in [
            "start a",
            "stop a",
            "halt a",
            "reboot a",
            "shell a",
            "remove a",
            "destroy a",
            "delete a",
            "list",
            "ps",
        ] {
            parsed(&words.split(' ').collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_command_keeps_its_own_flags() {
        for words in [&["ssh", "web", "--", "ls", "-la"], &["ssh", "web", "ls", "-la", "--"][..]] {
            let Command::Ssh(ssh) = parsed(words) else { panic!() };
            assert_eq!(ssh.command[..2], ["ls", "-la"]);
        }
        for words in [&["exec", "web", "ls", "-t"][..], &["exec", "web", "--", "ls", "-t"]] {
            let Command::Exec(exec) = parsed(words) else { panic!() };
            assert_eq!(exec.command, ["ls", "-t"]);
            assert!(!exec.process.tty);
        }
        for words in [&["exec", "-it", "web", "sh"][..], &["exec", "web", "-it", "sh"]] {
            let Command::Exec(exec) = parsed(words) else { panic!() };
            assert_eq!(exec.command, ["sh"]);
            assert!(exec.process.tty);
        }
        let Command::Ssh(ssh) = parsed(&["ssh", "web", "echo", "a  b"]) else { panic!() };
        assert_eq!(ssh.command, ["echo", "a  b"]);
    }

    #[test]
    fn options_of_processes_are_dockers() {
        let words =
            ["run", "-e", "A=b", "-e", "C=d=e", "-w", "/tmp", "-u", "root", "--", "env", "-0"];
        let Command::Run(run) = parsed(&words) else { panic!() };
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(run.process.env, [pair("A", "b"), pair("C", "d=e")]);
        assert_eq!(run.process.workdir.as_deref(), Some("/tmp"));
        assert_eq!(run.process.user.as_deref(), Some("root"));
        assert_eq!(run.command, ["env", "-0"]);
    }
}
