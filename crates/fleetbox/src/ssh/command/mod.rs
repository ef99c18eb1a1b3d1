//! Owns how a command is described, in the manner of `std::process::Command`. It must not talk to the guest.

mod text;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::child::Child;
use super::running::RunningCommand;
use super::session::Session;
use super::sink::Sink;
use super::{output, quote};
use crate::base::error::{ErrorKind, Result};
use crate::base::outcome::output::{ExitStatus, Output};
use crate::base::words::words;

const DEFAULT_OUTPUT_LIMIT_BYTES: u64 = 256 * 1024 * 1024;

/// How one of a command's standard streams is connected. `Stdio::Null` is `/dev/null` in the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Stdio {
    /// An empty input, or output that is discarded.
    Null,
    /// A pipe to this process.
    Piped,
}

words! {
    /// A signal to send to a command in the guest.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[non_exhaustive]
    pub enum Signal {
        /// The terminal was closed. Many daemons reload their configuration.
        Hup = "HUP",
        /// An interrupt, as sent by Ctrl-C.
        Int = "INT",
        /// An interrupt that dumps core, as sent by Ctrl-\.
        Quit = "QUIT",
        /// A request to end.
        Term = "TERM",
        /// Ends the process at once. It cannot be caught.
        Kill = "KILL",
        /// Its meaning is up to the program.
        Usr1 = "USR1",
        /// Its meaning is up to the program.
        Usr2 = "USR2",
        /// Stops the process until `CONT`.
        Stop = "STOP",
        /// Continues a stopped process.
        Cont = "CONT",
    }

    /// The name without `SIG`.
    ///
    /// ```
    /// assert_eq!(fleetbox::Signal::Term.as_str(), "TERM");
    /// ```
    pub fn as_str;
}

/// A terminal for a command to run in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Terminal {
    /// The terminal type, as in `$TERM`: `xterm-256color`, …
    pub term: String,
    /// Width in characters.
    pub columns: u32,
    /// Height in lines.
    pub rows: u32,
}

/// A command to run in a guest, in the manner of [`std::process::Command`]. The program gets its arguments exactly as
/// given, without expansion by a shell. It runs as the guest's user, in that user's home directory.
///
/// A program that does not exist is not a separate error: the guest's shell reports it and exits with code 127.
///
/// **The end.** A command ends when its program ends. Processes that it left in the background go on, but what they write
/// later is lost.
///
/// **Cancelling.** Dropping a [`Child`], or the future of [`output`](Command::output), [`run`](Command::run) or
/// [`status`](Command::status), ends the command in the guest: the command and every process it started get `TERM`, and
/// `KILL` after 2 s. A thread of the library does that, so the process must live a little longer. To be sure that the
/// command has ended, use a timeout, [`Child::end`] or [`Child::kill`]. Each command has `FLEETBOX_COMMAND=<a unique word>` in its
/// environment, by which its processes can be found.
///
/// ```no_run
/// # async fn example(mut command: fleetbox::Command) -> fleetbox::Result<()> {
/// # use std::time::Duration;
/// let output = command
///     .args(["-l", "/etc"])
///     .env("LC_ALL", "C")
///     .timeout(Duration::from_secs(5))
///     .run()
///     .await?;
/// assert!(output.stdout_text().contains("passwd"));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Command {
    pub(super) session: Session,
    program: Program,
    env: Vec<(Vec<u8>, Vec<u8>)>,
    current_dir: Option<Vec<u8>>,
    sudo: bool,
    stdin: Option<Stdin>,
    stdout: Option<Stdio>,
    stderr: Option<Stdio>,
    timeout: Option<Duration>,
    pub(super) output_limit_bytes: u64,
    terminal: Option<Terminal>,
    unwritten: bool,
    /// What messages show in place of the program and its arguments.
    pub(super) shown_as: Option<String>,
}

#[derive(Debug, Clone)]
enum Program {
    Exec(Vec<Vec<u8>>),
    Shell(Vec<u8>),
}

#[derive(Debug, Clone)]
enum Stdin {
    Stdio(Stdio),
    Bytes(Vec<u8>),
}

impl Command {
    pub(crate) fn new(session: Session, program: impl AsRef<OsStr>) -> Self {
        Self::with(session, Program::Exec(vec![bytes(program)]))
    }

    /// The login shell of the guest's user runs `text`, as with `ssh host text`.
    pub(crate) fn shell(session: Session, text: impl AsRef<OsStr>) -> Self {
        Self::with(session, Program::Shell(bytes(text)))
    }

    fn with(session: Session, program: Program) -> Self {
        Self {
            session,
            program,
            env: Vec::new(),
            current_dir: None,
            sudo: false,
            stdin: None,
            stdout: None,
            stderr: None,
            timeout: None,
            output_limit_bytes: DEFAULT_OUTPUT_LIMIT_BYTES,
            terminal: None,
            unwritten: false,
            shown_as: None,
        }
    }

    /// Adds an argument. It may contain any bytes but NUL and is passed on exactly. For a command of shell text, it is
    /// appended to the text as one quoted word.
    pub fn arg(&mut self, arg: impl AsRef<OsStr>) -> &mut Self {
        match &mut self.program {
            Program::Exec(words) => words.push(bytes(arg)),
            Program::Shell(text) => quote::words(text, [arg.as_ref().as_bytes()]),
        }
        self
    }

    /// Adds arguments, see [`Command::arg`].
    pub fn args<A: AsRef<OsStr>>(&mut self, args: impl IntoIterator<Item = A>) -> &mut Self {
        for arg in args {
            self.arg(arg);
        }
        self
    }

    /// Sets an environment variable. The name may contain letters, digits and underscores, and must not begin with a
    /// digit.
    pub fn env(&mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> &mut Self {
        self.env.push((bytes(name), bytes(value)));
        self
    }

    /// Sets environment variables, see [`Command::env`].
    pub fn envs<N: AsRef<OsStr>, V: AsRef<OsStr>>(
        &mut self,
        vars: impl IntoIterator<Item = (N, V)>,
    ) -> &mut Self {
        for (name, value) in vars {
            self.env(name, value);
        }
        self
    }

    /// Sets the working directory, an absolute path in the guest. Default: the user's home directory. With
    /// [`Command::sudo`], root enters the directory.
    pub fn current_dir(&mut self, dir: impl AsRef<OsStr>) -> &mut Self {
        self.current_dir = Some(bytes(dir));
        self
    }

    /// Runs the command as root, through `sudo -n`. The variables of [`Command::env`] are kept.
    pub fn sudo(&mut self) -> &mut Self {
        self.sudo = true;
        self
    }

    /// Sets where standard input comes from. Default: [`Stdio::Null`], or [`Stdio::Piped`] for [`Command::spawn`] in a
    /// terminal. Only `spawn` can use a pipe.
    pub fn stdin(&mut self, stdin: Stdio) -> &mut Self {
        self.stdin = Some(Stdin::Stdio(stdin));
        self
    }

    /// Sets the bytes that the command reads from standard input, which then ends.
    pub fn stdin_bytes(&mut self, bytes: impl Into<Vec<u8>>) -> &mut Self {
        self.stdin = Some(Stdin::Bytes(bytes.into()));
        self
    }

    /// Sets where standard output goes. Default: [`Stdio::Piped`].
    pub fn stdout(&mut self, stdout: Stdio) -> &mut Self {
        self.stdout = Some(stdout);
        self
    }

    /// Sets where standard error goes. Default: [`Stdio::Piped`].
    pub fn stderr(&mut self, stderr: Stdio) -> &mut Self {
        self.stderr = Some(stderr);
        self
    }

    /// Ends the command after this time, and the call that waits for it returns
    /// [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut) once the command has ended. The time counts from the call
    /// that starts the command and includes connecting. Default: no timeout.
    pub fn timeout(&mut self, timeout: Duration) -> &mut Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets how many bytes of standard output, and of standard error, are collected at most. Default: 256 MiB each. A
    /// command that writes more is ended, and the call fails.
    pub fn output_limit_bytes(&mut self, bytes: u64) -> &mut Self {
        self.output_limit_bytes = bytes;
        self
    }

    /// Runs the command in a terminal. All its output then arrives on standard output.
    pub fn tty(&mut self, terminal: Terminal) -> &mut Self {
        self.terminal = Some(terminal);
        self
    }

    /// Runs the command to its end and collects its output. As in the standard library, a command that exits with a
    /// failure is not an error of this call; see [`Command::run`]. What the login shell's start-up files print to standard
    /// output before the command is left out.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec),
    ///   [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath): NUL in an argument, an invalid variable name, a
    ///   relative directory, or more than 128 KiB of text. Nothing was sent to the guest.
    /// - [`ErrorKind::Connect`](crate::ErrorKind::Connect) and the other connection errors: nothing was run.
    /// - [`ErrorKind::ConnectionLost`](crate::ErrorKind::ConnectionLost): it is unknown how the command ended. fleetbox
    ///   never runs it a second time.
    /// - [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut);
    ///   [`ErrorKind::CommandFailed`](crate::ErrorKind::CommandFailed) if there was too much output.
    ///
    /// Dropping the future ends the command. Each call runs the command again.
    ///
    /// ```no_run
    /// # async fn example(mut command: fleetbox::Command) -> fleetbox::Result<()> {
    /// let output = command.arg("/etc/os-release").output().await?;
    /// println!("{}: {}", output.status, output.stdout_text());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn output(&mut self) -> Result<Output> {
        let limit = self.output_limit_bytes;
        let collect = |stdio: Option<Stdio>| match stdio {
            Some(Stdio::Null) => Sink::Discard,
            _ => Sink::Collect { bytes: Vec::new(), limit },
        };
        let request = self.request(collect(self.stdout), collect(self.stderr), false)?;
        let ended = RunningCommand::start(&self.session, request).ended().await?;
        Ok(Output { status: ended.status, stdout: ended.stdout, stderr: ended.stderr })
    }

    /// Does the same as [`Command::output`], but returns [`ErrorKind::CommandFailed`](crate::ErrorKind::CommandFailed)
    /// if the command fails. The error carries the output ([`Error::output`](crate::Error::output)) and quotes the last
    /// lines of standard error.
    ///
    /// ```no_run
    /// # async fn example(mut command: fleetbox::Command) -> fleetbox::Result<()> {
    /// match command.arg("--frobnicate").run().await {
    ///     Ok(output) => println!("{}", output.stdout_text()),
    ///     Err(e) if e.output().is_some() => eprintln!("it said: {}", e.report()),
    ///     Err(e) => return Err(e),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run(&mut self) -> Result<Output> {
        let output = self.output().await?;
        if output.status.success() {
            return Ok(output);
        }
        Err(output::failure(&self.label(), output).vm(self.session.vm()))
    }

    /// Runs the command to its end and returns its status only. Its output goes to `/dev/null`, or is read and dropped
    /// if it is set to [`Stdio::Piped`]. The errors are those of [`Command::output`].
    pub async fn status(&mut self) -> Result<ExitStatus> {
        let null = |stdio: Option<Stdio>| Some(stdio.unwrap_or(Stdio::Null));
        let mut quiet = self.clone();
        (quiet.stdout, quiet.stderr) = (null(self.stdout), null(self.stderr));
        let request = quiet.request(Sink::Discard, Sink::Discard, false)?;
        Ok(RunningCommand::start(&self.session, request).ended().await?.status)
    }

    /// Starts the command. The [`Child`] gives access to its piped streams. A command whose pipe is full waits until it
    /// is read, so read both standard output and standard error, or set one of them to [`Stdio::Null`].
    ///
    /// A command with piped output uses an SSH connection of its own, so that a slow reader does not delay other
    /// commands. The connection is reused after the command has ended.
    ///
    /// # Errors
    /// As for [`Command::output`], as far as they concern the start.
    ///
    /// ```no_run
    /// # async fn example(mut command: fleetbox::Command) -> fleetbox::Result<()> {
    /// use fleetbox::Stdio;
    /// use tokio::io::{AsyncBufReadExt, BufReader};
    ///
    /// let mut child = command.args(["-f", "/var/log/syslog"]).stderr(Stdio::Null).spawn().await?;
    /// let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    /// while let Ok(Some(line)) = lines.next_line().await {
    ///     if line.contains("ready") {
    ///         break;
    ///     }
    /// }
    /// child.kill().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn spawn(&mut self) -> Result<Child> {
        Child::spawn(self, |_| ()).await
    }

    /// [`Command::spawn`] on a shared connection, which saves a login. The caller must read the output without pause.
    pub(crate) async fn spawn_drained(&mut self) -> Result<Child> {
        Child::spawn(self, |request| request.drained = true).await
    }

    /// Marks a command that fleetbox runs for itself: it stays out of the transcript, and answers in English whatever
    /// the guest's language is.
    pub(crate) fn for_fleetbox(&mut self) -> &mut Self {
        self.unwritten().env("LC_ALL", "C")
    }

    /// Keeps the command out of the transcript.
    pub(crate) fn unwritten(&mut self) -> &mut Self {
        self.unwritten = true;
        self
    }

    /// Whether [`Command::spawn`] connects standard input, output and error, in this order.
    pub(super) fn pipes(&self) -> (bool, bool, bool) {
        let piped = |stdio: Option<Stdio>| stdio != Some(Stdio::Null);
        let stdin = match &self.stdin {
            Some(Stdin::Stdio(stdio)) => *stdio == Stdio::Piped,
            Some(Stdin::Bytes(_)) => false,
            None => self.terminal.is_some(),
        };
        (stdin, piped(self.stdout), piped(self.stderr) && self.terminal.is_none())
    }
}

/// Runs shell text and returns its standard output. If the command fails, the error is
/// [`ErrorKind::CommandFailed`](crate::ErrorKind::CommandFailed) with the output.
pub(crate) async fn ssh(session: &Session, text: &str) -> Result<String> {
    Ok(Command::shell(session.clone(), text).run().await?.stdout_text())
}

fn bytes(text: impl AsRef<OsStr>) -> Vec<u8> {
    text.as_ref().as_bytes().to_vec()
}

/// Runs a script that ends when the guest has settled. A guest that takes longer than `limit` is used as it is.
pub(crate) async fn settle(session: &Session, script: &str, limit: Duration) -> Result<()> {
    match Command::shell(session.clone(), script).timeout(limit).output().await {
        Err(e) if e.kind() == ErrorKind::TimedOut => {
            log::warn!("{} does not settle; it is used as it is", session.vm());
            Ok(())
        }
        settled => settled.map(drop),
    }
}
