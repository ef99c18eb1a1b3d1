//! Owns `ssh`, `exec`, the command of `run` and the proxy for OpenSSH: connects a guest's command to this process's
//! standard streams, and exits with the command's exit code.

use std::ffi::OsStr;
use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicBool, Ordering};

use fleetbox::__private::{
    LocalStreams, hang_up, ignores_hang_up, path_of, spawn_attached, via_of,
};
use fleetbox::{Child, Command, Signal, Stdio, Via, Vm};
use rustix::fs::{FileType, fstat};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{Signal as UnixSignal, SignalKind, signal};
use tokio::task::{JoinError, JoinSet};

use super::process::{self, Program};
use crate::args::process::{Exec, Login, Process, Ssh};
use crate::harness::nested::{self, find_vm};
use crate::terminal::{self, RawMode};
use crate::{Outcome, report};

/// Signals by name, with their numbers: like a shell, this command exits with 128 plus the number.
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
/// The exit code of a program that wrote to a closed pipe: 128 plus SIGPIPE.
const UNREAD: u8 = 141;
/// The exit code of a command whose end or output is not known, as that of ssh(1).
const LOST: u8 = 255;

/// Whether the command has printed anything.
static HAS_OUTPUT: AtomicBool = AtomicBool::new(false);

impl Login {
    /// Finds the VM.
    pub(super) fn find_vm(&self, name: &str) -> Result<Vm, fleetbox::Error> {
        let vm = Vm::find(&nested::resolve_for(name, true))?;
        let vm = vm.via(self.via.unwrap_or(via_of(&vm)));
        // The agent needs no login that would be worth keeping.
        if via_of(&vm) == Via::Agent {
            return Ok(vm);
        }
        let mut keeper = tokio::process::Command::new(std::env::current_exe()?);
        keeper.args(["keeper", vm.name()]);
        if let Err(e) =
            fleetbox::__private::share_connection(&vm, (!self.new_login).then_some(keeper))
        {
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
    let in_terminal = (options.tty || matches!(program, Program::LoginShell))
        && has_terminal
        && !options.no_stdin;
    let mut command = process::build_command(vm, options, program).await?;
    command.stdin(stdin_mode(options.no_stdin));
    if let Some(file) = path_of(io::stdin()).filter(|_| !options.no_stdin) {
        nested::record_input(&file)?;
    }
    let code = if in_terminal {
        command.tty(terminal::describe());
        run_in_terminal(&mut command).await?
    } else {
        run_piped(vm, &mut command).await?
    };
    // Whatever keeps a program from starting says so, so a silent failure is the program's own.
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
    let raw =
        RawMode::enter().map_err(|e| report::failed_with_cause("cannot use the terminal", &e)).ok();
    let code = forward_until_exit(&mut child).await;
    drop(raw);
    code
}

/// Runs the command with this process's standard streams and without a terminal.
pub(super) async fn run_piped(vm: &Vm, command: &mut Command) -> Outcome {
    let mut child = spawn_attached(vm, command, local_streams()?).await?;
    forward_until_exit(&mut child).await
}

fn local_streams() -> io::Result<LocalStreams> {
    let stdout = fstat(io::stdout())?;
    let stderr = fstat(io::stderr())?;
    let is_file = matches!(
        FileType::from_raw_mode(stdout.st_mode),
        FileType::RegularFile | FileType::CharacterDevice
    );
    Ok(LocalStreams {
        // Some systems give no inode numbers to pipes or sockets.
        merged: stdout.st_ino != 0
            && stdout.st_ino == stderr.st_ino
            && stdout.st_dev == stderr.st_dev,
        drained: is_file && !io::stdout().is_terminal(),
    })
}

/// Copies data both ways until the command has ended and all its output is written. If nobody reads this process's
/// output any more, the command is ended, as SIGPIPE would end it here.
async fn forward_until_exit(child: &mut Child) -> Outcome {
    // This comes before any output: who reads it may send a signal at once.
    let mut signals = Signals::listen()?;
    if let Some(mut guest) = child.stdin.take() {
        // This task may wait for input for ever; it ends with the process.
        tokio::spawn(async move {
            terminal::until_foreground().await;
            // Only a failed read has an OS error. Any other error means that the command has stopped reading, or that it
            // has ended and the runtime is shutting down.
            if let Err(e) = pump(tokio::io::stdin(), &mut guest, false).await
                && e.raw_os_error().is_some()
            {
                report::warning(&format!("the command's input was truncated: {e}"));
            }
        });
    }
    let mut output = JoinSet::new();
    if let Some(stdout) = child.stdout.take() {
        output.spawn(pump_observed(stdout, tokio::io::stdout(), true, |bytes| {
            HAS_OUTPUT.store(true, Ordering::Relaxed);
            nested::record_stdout(bytes);
        }));
    }
    if let Some(stderr) = child.stderr.take() {
        output.spawn(pump_observed(stderr, tokio::io::stderr(), true, |bytes| {
            HAS_OUTPUT.store(true, Ordering::Relaxed);
            nested::record_stderr(bytes);
        }));
    }
    let mut interrupted = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            Some(written) = output.join_next() => if let Err(e) = flatten_join(written) {
                // A lost connection is the command's own error, which says more.
                let is_lost = e.kind() == io::ErrorKind::ConnectionReset;
                if is_lost {
                    child.wait().await?;
                } else {
                    hang_up(child).await;
                }
                return Ok(output_error_code(&e));
            },
            told = signals.next() => match told {
                ReceivedSignal::Resized => {
                    let (columns, rows) = terminal::size();
                    child.resize(columns, rows);
                }
                ReceivedSignal::Other(signal) => child.signal(signal).await?,
                // The command gets the first signal, as Ctrl-C in a terminal would send it; the second kills it.
                ReceivedSignal::End(_) if interrupted => break child.kill().await?,
                ReceivedSignal::End(signal) => {
                    interrupted = true;
                    child.signal(signal).await?;
                }
            },
        }
    };
    while let Some(written) = output.join_next().await {
        if let Err(e) = flatten_join(written) {
            return Ok(output_error_code(&e));
        }
    }
    Ok(match (status.code(), status.signal()) {
        (Some(code), _) => u8::try_from(code & 0xff).unwrap_or(255),
        (None, Some(name)) => exit_code_for_signal(name),
        (None, None) => 255,
    })
}

fn exit_code_for_signal(name: &str) -> u8 {
    if let Some((_, number)) = SIGNALS.iter().find(|(known, _)| *known == name) {
        return 128 + number;
    }
    report::failed_with_hint(
        "the command was killed by a signal that sshd does not identify, such as SIGBUS or SIGSYS",
        "to get the signal number, run the command from a shell: sh -c 'COMMAND; exit $?'",
    );
    LOST
}

fn flatten_join(written: Result<io::Result<()>, JoinError>) -> io::Result<()> {
    written.map_err(io::Error::other)?
}

/// The exit code after output that could not be copied. A reader that has closed this process's output is no error.
fn output_error_code(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return UNREAD;
    }
    report::failed_with_cause("cannot forward the command's output", error);
    LOST
}

/// A signal that this process received while a command ran.
enum ReceivedSignal {
    Resized,
    End(Signal),
    Other(Signal),
}

struct Signals {
    resized: UnixSignal,
    interrupt: UnixSignal,
    terminate: UnixSignal,
    /// `None` under nohup.
    hang_up: Option<UnixSignal>,
    quit: UnixSignal,
    user_1: UnixSignal,
    user_2: UnixSignal,
}

impl Signals {
    fn listen() -> Result<Self, fleetbox::Error> {
        crate::interrupt::take_over();
        Ok(Self {
            resized: signal(SignalKind::window_change())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: (!ignores_hang_up()).then(|| signal(SignalKind::hangup())).transpose()?,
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

async fn pump(
    from: impl AsyncRead + Unpin,
    to: impl AsyncWrite + Unpin,
    flush: bool,
) -> io::Result<()> {
    pump_observed(from, to, flush, |_| ()).await
}

async fn pump_observed(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    flush: bool,
    observe: fn(&[u8]),
) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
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

/// Passes a connected socket to the OpenSSH client over this process's standard output (`ssh_config(5)`,
/// `ProxyUseFdpass`). Other clients give this process pipes; then it copies data both ways.
pub(super) async fn proxy(name: &str, port: u16) -> Outcome {
    if ignores_hang_up() {
        return relay(name, port).await;
    }
    // OpenSSH ends its proxy with SIGHUP. If that killed this process, a remote engine would wait for it to reconnect.
    let mut hung_up = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = hung_up.recv() => Ok(0),
        outcome = relay(name, port) => outcome,
    }
}

async fn relay(name: &str, port: u16) -> Outcome {
    let mut stream = find_vm(name)?.connect(port).await?;
    // A connection to another host ends with this process.
    let passed = if super::remote_host().is_empty() {
        fleetbox::pass_connection(io::stdout(), &stream)
    } else {
        Err(Errno::NOTSOCK.into())
    };
    match passed {
        Ok(()) => return Ok(0),
        Err(e) if e.raw_os_error() == Some(Errno::NOTSOCK.raw_os_error()) => {}
        Err(e) => {
            report::failed_with_cause("cannot pass the connection to the SSH client", &e);
            return Ok(1);
        }
    }
    let (from, to) = stream.split();
    // The guest's side ends the conversation. Until then it may answer what was sent before the input ended.
    let sent = async {
        // If the guest reads no more, it may still have something to say.
        drop(pump(tokio::io::stdin(), to, false).await);
        std::future::pending().await
    };
    let copied = tokio::select! {
        received = pump(from, tokio::io::stdout(), true) => received,
        failed = sent => failed,
    };
    match copied {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
            report::failed_with_cause("lost the connection to the VM", &e);
            Ok(1)
        }
        _ => Ok(0),
    }
}
