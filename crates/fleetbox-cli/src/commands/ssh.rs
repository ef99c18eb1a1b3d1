//! `fleetbox ssh` and `fleetbox exec` run a command in a guest as if it were a local program. `run`, `runner` and other
//! commands use the same functions.
//!
//! The command gets this process's standard streams and signals, and its exit code becomes ours. `process` builds the
//! command; this file runs it, with a terminal or with pipes.

use std::ffi::OsStr;
use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicBool, Ordering};

use fleetbox::__private::{
    LocalStreams, hang_up, ignores_hang_up, path_of, spawn_attached, via_of,
};
use fleetbox::{Child, Command, Signal, Stdio, Via, Vm};
use rustix::fs::{FileType, fstat};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{Signal as UnixSignal, SignalKind, signal};
use tokio::task::{JoinError, JoinSet};

use super::process::{self, Program};
use crate::args::process::{Exec, Login, Process, Ssh};
use crate::harness::nested;
use crate::terminal::{self, RawMode};
use crate::{Outcome, exit_code, report};

/// The Linux numbers of the signals that can kill a command. The guest reports only a name, but the exit code needs
/// the number.
const SIGNALS: &[(&str, u8)] = &[
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("ILL", 4),
    ("TRAP", 5),
    ("ABRT", 6),
    ("BUS", 7),
    ("FPE", 8),
    ("KILL", 9),
    ("USR1", 10),
    ("SEGV", 11),
    ("USR2", 12),
    ("PIPE", 13),
    ("ALRM", 14),
    ("TERM", 15),
    // Only the guest agent reports the rest.
    ("STKFLT", 16),
    ("XCPU", 24),
    ("XFSZ", 25),
    ("VTALRM", 26),
    ("PROF", 27),
    ("IO", 29),
    ("PWR", 30),
    ("SYS", 31),
];
const PUMP_BUFFER_BYTES: usize = 64 * 1024;

/// Whether the command has printed anything.
static HAS_OUTPUT: AtomicBool = AtomicBool::new(false);

impl Login {
    /// Finds the VM in which to run a command or copy files, and chooses how to connect to it.
    pub(super) fn find_vm(&self, name: &str) -> Result<Vm, fleetbox::Error> {
        // Inside `fleetbox test`, the name may be a VM's label. `true` tells the test that this call runs a command or
        // copies files, as opposed to waiting, for example.
        let vm = Vm::find(&nested::resolve_for(name, true))?;
        let vm = vm.via(self.via.unwrap_or(via_of(&vm)));

        // The guest agent, which runs commands without SSH, needs no login, so there is no connection worth keeping.
        if via_of(&vm) == Via::Agent {
            return Ok(vm);
        }

        // To save the login, commands share an SSH connection that a background process, the keeper, holds open. With
        // `--new-login`, no keeper is passed, which abandons the shared connection and logs in again.
        let mut keeper = tokio::process::Command::new(std::env::current_exe()?);
        keeper.args(["keeper", vm.name()]);
        let keeper = if self.new_login { None } else { Some(keeper) };
        if let Err(e) = fleetbox::__private::share_connection(&vm, keeper) {
            log::info!("no connection is kept: {}", e.report());
        }
        Ok(vm)
    }
}

pub(super) async fn run(args: Ssh) -> Outcome {
    // Like ssh(1), joins the words into a shell command line.
    let line = args.command.join(OsStr::new(" "));
    let program = if args.command.is_empty() { Program::LoginShell } else { Program::Line(&line) };
    let options = Process { tty: args.tty, no_stdin: args.no_stdin, ..Process::default() };
    run_in_vm(&args.login.find_vm(&args.name)?, &options, &program).await
}

pub(super) async fn exec(args: Exec) -> Outcome {
    run_in_vm(&args.login.find_vm(&args.name)?, &args.process, &Program::Words(&args.command)).await
}

/// Runs a program in the guest and returns its exit code.
pub(super) async fn run_in_vm(vm: &Vm, options: &Process, program: &Program<'_>) -> Outcome {
    let has_terminal = terminal::is_interactive();
    if options.tty && !has_terminal {
        report::warning(
            "not allocating a terminal: standard input and output must both be terminals",
        );
    }
    let wants_terminal = options.tty || matches!(program, Program::LoginShell);
    let in_terminal = wants_terminal && has_terminal && !options.no_stdin;

    let mut command = process::build_command(vm, options, program).await?;
    command.stdin(stdin_mode(options.no_stdin));

    // This call may be part of a test's setup, whose result is cached as a snapshot. If standard input is a file, the
    // setup must run again when that file changes.
    if !options.no_stdin
        && let Some(file) = path_of(io::stdin())
    {
        nested::record_input(&file)?;
    }
    let code = if in_terminal {
        command.tty(terminal::describe());
        run_in_terminal(&mut command).await?
    } else {
        run_piped(vm, &mut command).await?
    };

    // The exit code might come from sudo, `cd` or podman instead of the program. They all print a message when they
    // fail, so there is no need to check after a command without output.
    if HAS_OUTPUT.load(Ordering::Relaxed) {
        Box::pin(process::check_started(vm, options, program, code)).await?;
    }
    Ok(code)
}

pub(super) fn stdin_mode(no_stdin: bool) -> Stdio {
    if no_stdin { Stdio::Null } else { Stdio::Piped }
}

async fn run_in_terminal(command: &mut Command) -> Outcome {
    let mut child = command.spawn().await?;
    // Without raw mode, the command still runs.
    let raw_mode = RawMode::enter()
        .inspect_err(|e| report::failed_with_cause("cannot use the terminal", e))
        .ok();
    let code = forward_until_exit(&mut child).await;
    drop(raw_mode);
    code
}

/// Runs the command with this process's standard streams and without a terminal.
pub(super) async fn run_piped(vm: &Vm, command: &mut Command) -> Outcome {
    let mut child = spawn_attached(vm, command, local_streams()?).await?;
    forward_until_exit(&mut child).await
}

/// Describes where this process's output goes. If both streams have one destination, the library merges them in the
/// guest, because SSH would not keep their order. If no reader can pause the output (`drained`), the command may share
/// its connection with others.
fn local_streams() -> io::Result<LocalStreams> {
    let stdout = fstat(io::stdout())?;
    let stderr = fstat(io::stderr())?;

    // Some systems give no inode numbers to pipes or sockets, so two zeros prove nothing.
    let is_same_destination =
        stdout.st_ino != 0 && stdout.st_ino == stderr.st_ino && stdout.st_dev == stderr.st_dev;
    // Unlike a pipe or a terminal, a file or a device such as /dev/null has no reader that could pause.
    let is_file = matches!(
        FileType::from_raw_mode(stdout.st_mode),
        FileType::RegularFile | FileType::CharacterDevice
    );
    Ok(LocalStreams {
        merged: is_same_destination,
        drained: is_file && !io::stdout().is_terminal(),
    })
}

/// Forwards input, output and signals until the command has ended and all of its output is written. Returns its exit
/// code.
async fn forward_until_exit(child: &mut Child) -> Outcome {
    // Listen before forwarding any output, because whoever reads that output may react with a signal at once.
    let mut signals = Signals::listen()?;
    spawn_input_pump(child);
    let mut output_pumps = spawn_output_pumps(child);

    let mut was_interrupted = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            Some(joined) = output_pumps.join_next() => if let Err(e) = flatten_join(joined) {
                if e.kind() == io::ErrorKind::ConnectionReset {
                    // The connection to the guest is lost. Waiting for the command gives a more helpful error.
                    child.wait().await?;
                } else {
                    // Our output cannot be written, usually because nobody reads it any more. End the command, as
                    // SIGPIPE would end a local program.
                    hang_up(child).await;
                }
                return Ok(output_error_code(&e));
            },
            received = signals.next() => match received {
                ReceivedSignal::Resized => {
                    let (columns, rows) = terminal::size();
                    child.resize(columns, rows);
                }
                ReceivedSignal::Other(signal) => child.signal(signal).await?,
                // The first such signal is forwarded, as a terminal would send it. The second one kills the command.
                ReceivedSignal::End(_) if was_interrupted => break child.kill().await?,
                ReceivedSignal::End(signal) => {
                    was_interrupted = true;
                    child.signal(signal).await?;
                }
            },
        }
    };

    // The command has ended, but some of its output may still be on the way.
    while let Some(joined) = output_pumps.join_next().await {
        if let Err(e) = flatten_join(joined) {
            return Ok(output_error_code(&e));
        }
    }
    Ok(match (status.code(), status.signal()) {
        (Some(code), _) => u8::try_from(code & 0xff).unwrap_or(exit_code::NO_RESULT),
        (None, Some(name)) => exit_code_for_signal(name),
        (None, None) => exit_code::NO_RESULT,
    })
}

/// Starts copying standard input to the command. The task is never joined, because it may wait for input forever. It
/// ends with the process.
fn spawn_input_pump(child: &mut Child) {
    let Some(mut guest_stdin) = child.stdin.take() else { return };
    tokio::spawn(async move {
        terminal::until_foreground().await;
        // Only a failed read has an OS error. Any other error means that the command has stopped reading, or that it
        // has ended and the runtime is shutting down.
        if let Err(e) = pump(tokio::io::stdin(), &mut guest_stdin, false).await
            && e.raw_os_error().is_some()
        {
            report::warning(&format!("the command's input was truncated: {e}"));
        }
    });
}

/// Starts copying the command's two output streams to ours. `true` flushes each chunk, so that a prompt without a
/// newline appears at once. Inside `fleetbox test`, the output also goes into the test's record of this call.
fn spawn_output_pumps(child: &mut Child) -> JoinSet<io::Result<()>> {
    let mut pumps = JoinSet::new();
    if let Some(stdout) = child.stdout.take() {
        pumps.spawn(pump_observed(stdout, tokio::io::stdout(), true, |bytes| {
            HAS_OUTPUT.store(true, Ordering::Relaxed);
            nested::record_stdout(bytes);
        }));
    }
    if let Some(stderr) = child.stderr.take() {
        pumps.spawn(pump_observed(stderr, tokio::io::stderr(), true, |bytes| {
            HAS_OUTPUT.store(true, Ordering::Relaxed);
            nested::record_stderr(bytes);
        }));
    }
    pumps
}

/// Returns 128 plus the number of the signal that killed the command, as a shell would.
fn exit_code_for_signal(name: &str) -> u8 {
    if let Some((_, number)) = SIGNALS.iter().find(|(known, _)| *known == name) {
        return exit_code::SIGNAL_BASE + number;
    }
    report::failed_with_hint(
        "the command was killed by a signal that sshd does not identify, such as SIGBUS or SIGSYS",
        "to get the signal number, run the command from a shell: sh -c 'COMMAND; exit $?'",
    );
    exit_code::NO_RESULT
}

fn flatten_join(joined: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    joined.map_err(io::Error::other)?
}

/// Returns the exit code for output that could not be forwarded. A reader that has closed the pipe gets no error
/// message.
fn output_error_code(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return exit_code::BROKEN_PIPE;
    }
    report::failed_with_cause("cannot forward the command's output", error);
    exit_code::NO_RESULT
}

/// A signal that this process received while a command ran.
enum ReceivedSignal {
    /// The terminal's size has changed.
    Resized,
    /// A signal that asks the command to end.
    End(Signal),
    /// A signal that is only forwarded.
    Other(Signal),
}

struct Signals {
    resized: UnixSignal,
    interrupt: UnixSignal,
    terminate: UnixSignal,
    /// `None` under nohup, where SIGHUP must stay ignored.
    hang_up: Option<UnixSignal>,
    quit: UnixSignal,
    user_1: UnixSignal,
    user_2: UnixSignal,
}

impl Signals {
    fn listen() -> Result<Self, fleetbox::Error> {
        // Without this, a watchdog thread would exit on SIGINT or SIGTERM if the host is remote, instead of letting us
        // forward the signal.
        crate::interrupt::take_over();
        Ok(Self {
            resized: signal(SignalKind::window_change())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: if ignores_hang_up() { None } else { Some(signal(SignalKind::hangup())?) },
            quit: signal(SignalKind::quit())?,
            user_1: signal(SignalKind::user_defined1())?,
            user_2: signal(SignalKind::user_defined2())?,
        })
    }

    async fn next(&mut self) -> ReceivedSignal {
        tokio::select! {
            _ = self.resized.recv() => ReceivedSignal::Resized,
            _ = self.interrupt.recv() => ReceivedSignal::End(Signal::Int),
            _ = self.terminate.recv() => ReceivedSignal::End(Signal::Term),
            Some(()) = async { self.hang_up.as_mut()?.recv().await } => ReceivedSignal::End(Signal::Hup),
            _ = self.quit.recv() => ReceivedSignal::End(Signal::Quit),
            _ = self.user_1.recv() => ReceivedSignal::Other(Signal::Usr1),
            _ = self.user_2.recv() => ReceivedSignal::Other(Signal::Usr2),
        }
    }
}

/// Copies a stream to its end, and then shuts down the destination. With `flush`, each chunk is flushed at once.
pub(super) async fn pump(
    from: impl AsyncRead + Unpin,
    to: impl AsyncWrite + Unpin,
    flush: bool,
) -> io::Result<()> {
    pump_observed(from, to, flush, |_| ()).await
}

/// Like [`pump`], but also shows each chunk to `observe`.
async fn pump_observed(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    flush: bool,
    observe: fn(&[u8]),
) -> io::Result<()> {
    let mut buffer = vec![0; PUMP_BUFFER_BYTES];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return to.shutdown().await;
        }
        observe(&buffer[..count]);
        to.write_all(&buffer[..count]).await?;
        if flush {
            to.flush().await?;
        }
    }
}
