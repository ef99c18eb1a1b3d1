//! Owns the grammar of the command line. It must not run commands.

pub(crate) mod additions;
pub(crate) mod crash;
pub(crate) mod disk;
mod examples;
pub(crate) mod existing;
pub(crate) mod fault;
pub(crate) mod image;
pub(crate) mod machine;
pub(crate) mod net;
pub(crate) mod process;
#[cfg(test)]
mod released;
pub(crate) mod snapshot;
pub(crate) mod start;
pub(crate) mod usage;
pub(crate) mod value;

use std::path::PathBuf;

use clap::{Args as ClapArgs, Parser, Subcommand, ValueEnum};

use self::existing::{
    Console, Cp, Down, Dump, Inspect, Logs, Ls, Names, Port, Restart, Resume, Rm,
};
use self::process::{Exec, Ssh};
use self::start::{Run, Runner, Up};

/// Throw-away Linux machines: real kernels, booted from stock cloud images.
#[derive(Debug, Parser)]
#[command(name = "fleetbox", version, propagate_version = true, subcommand_required = true)]
#[command(max_term_width = 100, after_help = examples::FLEETBOX)]
pub(crate) struct Args {
    /// Print more on standard error (repeatable)
    #[arg(short, long, action = clap::ArgAction::Count, global = true)]
    pub verbose: u8,
    /// Use another host: `ssh://HOST`, `k8s://NAMESPACE`, or a list
    #[arg(long, value_name = "ADDRESS", global = true)]
    pub host: Option<String>,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start machines: create those that are missing, boot those that are stopped
    #[command(visible_alias = "start", after_help = examples::UP)]
    Up(Box<Up>),
    /// Stop machines and keep their disks
    #[command(visible_aliases = ["stop", "halt"], after_help = examples::DOWN)]
    Down(Down),
    /// Reboot machines and wait until they answer; start those that are stopped
    #[command(visible_alias = "reboot", after_help = examples::RESTART)]
    Restart(Restart),
    /// List machines
    #[command(visible_aliases = ["list", "ps"], after_help = examples::LS)]
    Ls(Ls),
    /// Print all details of machines
    #[command(after_help = examples::INSPECT)]
    Inspect(Inspect),
    /// Run a command in a new machine, which is deleted when the command ends
    #[command(after_help = examples::RUN)]
    Run(Box<Run>),
    /// Run a program of this host, such as a test binary, in a new machine; for cargo's `runner`
    #[command(after_help = examples::RUNNER)]
    Runner(Box<Runner>),
    /// Prepare the images, golden machines and set-ups of a workspace's tests, without running the tests
    #[command(after_help = examples::WARM)]
    Warm {
        /// Prepare only the tests with this text in their names (repeatable)
        #[arg(long, value_name = "TEXT")]
        only: Vec<String>,
        /// Also prepare the tests that are ignored
        #[arg(long)]
        include_ignored: bool,
        /// Options for `cargo test`, such as --workspace
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "CARGO_OPTION")]
        options: Vec<String>,
    },
    /// Resume tests that are paused at a breakpoint
    #[command(after_help = examples::RESUME)]
    Resume(Resume),
    /// Open a shell in a machine, or run a shell command there
    #[command(visible_alias = "shell", after_help = examples::SSH)]
    Ssh(Ssh),
    /// Run a program in a machine, without a shell
    #[command(after_help = examples::EXEC)]
    Exec(Exec),
    /// Copy a file or directory to or from a machine
    #[command(after_help = examples::CP)]
    Cp(Cp),
    /// Print an OpenSSH client configuration for machines
    #[command(after_help = examples::SSH_CONFIG)]
    SshConfig(Names),
    /// Print the console output of a machine
    #[command(after_help = examples::LOGS)]
    Logs(Logs),
    /// Connect this terminal to the serial console of a machine; `~.` at the start of a line leaves
    #[command(after_help = examples::CONSOLE)]
    Console(Console),
    /// Write the memory of a running machine to a file, for crash and drgn
    #[command(after_help = examples::DUMP)]
    Dump(Dump),
    /// Attach, detach and grow the disks of a running machine
    #[command(subcommand, after_help = examples::DISK)]
    Disk(disk::DiskCommand),
    /// Forward an address of this host to a port of a machine
    #[command(after_help = examples::PORT)]
    Port(Port),
    /// Break and heal the network of running machines
    #[command(after_help = examples::NET)]
    Net(net::Net),
    /// Inject faults into running machines: power cut, reset, pause, memory, disk, clock
    #[command(after_help = examples::FAULT)]
    Fault(fault::Fault),
    /// Find writes that a power cut loses: record a workload, and check each state that a crash may leave
    #[command(subcommand, after_help = examples::CRASH)]
    Crash(crash::CrashCommand),
    /// Delete machines and their disks
    #[command(visible_aliases = ["remove", "destroy", "delete"], after_help = examples::RM)]
    Rm(Rm),
    /// Remove and list leftovers of killed processes, and unusable golden machines
    #[command(after_help = examples::PRUNE)]
    Prune(Output),
    /// Save running machines and revert them; list and delete snapshots
    #[command(after_help = examples::SNAPSHOT)]
    Snapshot(snapshot::Snapshot),
    /// Manage images
    #[command(after_help = examples::IMAGE)]
    Image(image::Image),
    /// Check whether this host can run machines, and say how to fix what is missing
    #[command(after_help = examples::DOCTOR)]
    Doctor(Doctor),
    /// Run machines for the caller at the other end of standard input and output
    #[command(after_help = examples::SERVE)]
    Serve {
        /// Use standard input and output
        #[arg(long, required_unless_present = "until_idle")]
        stdio: bool,
        /// Only wait until there was no caller and no machine for this time, as a pod's first process
        #[arg(long, value_name = "TIME", value_parser = value::time, conflicts_with = "stdio")]
        until_idle: Option<std::time::Duration>,
    },
    /// Print the version
    #[command(after_help = examples::VERSION)]
    Version(Output),
    /// Print the shell code that enables completion
    #[command(after_help = examples::COMPLETION)]
    Completion {
        /// The shell
        shell: CompletionShell,
    },
    /// Write manual pages
    #[command(after_help = examples::MAN)]
    Man {
        /// The directory to write them to
        directory: PathBuf,
    },
    /// Pass a connection to a machine's port over standard output, for OpenSSH's `ProxyUseFdpass`
    #[command(hide = true)]
    Proxy { name: String, port: u16 },
    /// Keep the connection to a machine for later commands
    #[command(hide = true)]
    Keeper { name: String },
}

impl Command {
    /// Whether Ctrl-C is the normal way to end the command.
    pub(crate) fn ends_by_interrupt(&self) -> bool {
        matches!(self, Command::Net(net::Net { command: net::NetCommand::Capture { .. } }))
    }

    /// Whether the command exits with the exit code of a guest's command.
    pub(crate) fn has_guest_code(&self) -> bool {
        matches!(
            self,
            Command::Run(_)
                | Command::Runner(_)
                | Command::Ssh(_)
                | Command::Exec(_)
                | Command::Crash(crash::CrashCommand::Shell { .. })
                | Command::Net(net::Net { command: net::NetCommand::Run { .. } })
        )
    }

    /// Whether the command deals with machines, images or snapshots, so that what killed processes left should be gone.
    pub(crate) fn needs_a_tidy_root(&self) -> bool {
        !matches!(
            self,
            Command::Prune(_)
                | Command::Serve { .. }
                | Command::Keeper { .. }
                | Command::Version(_)
                | Command::Completion { .. }
                | Command::Man { .. }
                | Command::Proxy { .. }
        )
    }

    /// Whether the command needs an existing machine, so that an error should say how to create one.
    pub(crate) fn needs_a_machine(&self) -> bool {
        matches!(
            self,
            Command::Ssh(_)
                | Command::Exec(_)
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

#[derive(Debug, ClapArgs)]
pub(crate) struct Output {
    /// Format of the result on standard output
    #[arg(short, long, value_name = "FORMAT", default_value = "text", help_heading = "Output")]
    pub output: Format,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Doctor {
    /// Also boot, fork, reboot, cut and stop throw-away machines of this image [default: debian-12]
    #[arg(long, value_name = "IMAGE", num_args = 0..=1, default_missing_value = fleetbox::DEFAULT_IMAGE)]
    #[arg(add = clap_complete::ArgValueCompleter::new(crate::complete::images))]
    pub boot: Option<String>,
    /// With --boot, also fail if a guest would be emulated, another backend would take over, or forks do not work
    #[arg(long, requires = "boot")]
    pub strict: bool,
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
