//! [`Command`], the builder for a command in a guest, in the style of `std::process::Command`.
//!
//! This file collects the command's options, some of whose types are in `settings`. When the command is run, `text`
//! checks the options and turns them into a request with shell text, and `ssh::running` takes that to the guest.
//! `programs` builds the commands that start fleetbox's own guest programs.

mod programs;
mod settings;
mod text;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

pub use self::settings::{Signal, Stdio, Terminal};
use super::child::Child;
use super::running::RunningCommand;
use super::session::Session;
use super::sink::Sink;
use super::{output, quote};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::{ExitStatus, Output};
use crate::model::agent::Via;

const DEFAULT_OUTPUT_LIMIT_BYTES: u64 = 256 * 1024 * 1024;
const ROOT: &str = "root";

/// A command to run in a guest, similar to [`std::process::Command`].
///
/// Create one with [`Vm::command`](crate::Vm::command) or [`Vm::shell`](crate::Vm::shell). The program receives its
/// arguments verbatim, without shell expansion. It runs as the guest user, in that user's home directory.
///
/// There is no separate error for a missing program: the guest's shell reports it and exits with code 127.
///
/// A command finishes when its program exits. Any background processes that it started keep running, but their output
/// is lost from then on.
///
/// # Cancellation
/// Dropping a [`Child`], or the future returned by [`output`](Command::output), [`run`](Command::run) or
/// [`status`](Command::status), terminates the command in the guest. The command and every process it started receive
/// `TERM`, followed by `KILL` after 2 s. A background thread sends these signals, so your process must stay alive a
/// little longer. To be sure that the command has exited, use a timeout, [`Child::end`] or [`Child::kill`]. Each
/// command runs with a unique value in the `FLEETBOX_COMMAND` environment variable, which identifies its processes.
///
/// # Examples
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// # use std::time::Duration;
/// let output = vm
///     .command("ls")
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
    /// The user that it runs as instead of the login user.
    user: Option<String>,
    purpose: Purpose,
    stdin: Option<Stdin>,
    /// The source code of a guest program, which is sent on standard input before the command's own input.
    delivery: Vec<u8>,
    stdout: Option<Stdio>,
    stderr: Option<Stdio>,
    timeout: Option<Duration>,
    pub(super) output_limit_bytes: u64,
    terminal: Option<Terminal>,
    skips_transcript: bool,
    /// See [`Command::through`].
    wrapper: Option<&'static str>,
    /// The user to request from the wrapper, unless `user` is set.
    pub(super) wrapped_user: Option<String>,
    /// What messages show in place of the program and its arguments.
    pub(super) shown_as: Option<String>,
}

/// Who needs the command, which decides whether it uses the guest agent, the root process that runs commands without
/// SSH.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A user's command. It uses the session's transport, and if SSH fails, the agent is asked for the cause.
    User,
    /// Like `User`, but the agent is not asked, because that would slow down the polling of a booting guest.
    Poll,
    /// fleetbox's own command. It runs as root through the agent if there is one, and over SSH otherwise.
    Fleetbox,
}

/// Which standard streams [`Command::spawn`] connects to the caller.
pub(super) struct SpawnPipes {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

#[derive(Debug, Clone)]
enum Program {
    /// A program and its arguments.
    Exec(Vec<Vec<u8>>),
    /// Text for the user's shell.
    Shell(Vec<u8>),
}

#[derive(Debug, Clone)]
enum Stdin {
    Stdio(Stdio),
    Bytes(Vec<u8>),
}

impl Command {
    pub(crate) fn new(session: Session, program: impl AsRef<OsStr>) -> Self {
        Self::with_program(session, Program::Exec(vec![bytes(program)]))
    }

    /// Creates a command that runs `text` in the guest user's login shell, as `ssh host text` does.
    pub(crate) fn shell(session: Session, text: impl AsRef<OsStr>) -> Self {
        Self::with_program(session, Program::Shell(bytes(text)))
    }

    fn with_program(session: Session, program: Program) -> Self {
        Self {
            session,
            program,
            env: Vec::new(),
            current_dir: None,
            user: None,
            purpose: Purpose::User,
            stdin: None,
            delivery: Vec::new(),
            stdout: None,
            stderr: None,
            timeout: None,
            output_limit_bytes: DEFAULT_OUTPUT_LIMIT_BYTES,
            terminal: None,
            skips_transcript: false,
            wrapper: None,
            wrapped_user: None,
            shown_as: None,
        }
    }

    /// Adds an argument, which may contain any byte except NUL and is passed verbatim. For a shell command, the
    /// argument is appended to the command line as a single quoted word.
    pub fn arg(&mut self, arg: impl AsRef<OsStr>) -> &mut Self {
        match &mut self.program {
            Program::Exec(words) => words.push(bytes(arg)),
            Program::Shell(text) => quote::words(text, [arg.as_ref().as_bytes()]),
        }
        self
    }

    /// Adds multiple arguments. See [`Command::arg`].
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

    /// Sets multiple environment variables. See [`Command::env`].
    pub fn envs<N: AsRef<OsStr>, V: AsRef<OsStr>>(
        &mut self,
        vars: impl IntoIterator<Item = (N, V)>,
    ) -> &mut Self {
        for (name, value) in vars {
            self.env(name, value);
        }
        self
    }

    /// Sets the working directory, which must be an absolute guest path. Default: the user's home directory. With
    /// [`Command::sudo`], the directory is entered as root. If it cannot be entered, [`Command::output`] and
    /// [`Command::status`] return [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath), and a spawned command
    /// exits with code 1.
    pub fn current_dir(&mut self, dir: impl AsRef<OsStr>) -> &mut Self {
        self.current_dir = Some(bytes(dir));
        self
    }

    /// Runs the command as root. This is short for [`user("root")`](Command::user).
    pub fn sudo(&mut self) -> &mut Self {
        self.user(ROOT)
    }

    /// Runs the command as another user, given by name or as `#UID`. Over SSH this uses `sudo -n`; the
    /// [agent](Command::via) needs no sudo. Variables set with [`Command::env`] are preserved, and the default
    /// directory is still the login user's home.
    pub fn user(&mut self, user: impl Into<String>) -> &mut Self {
        self.user = Some(user.into());
        self
    }

    /// Chooses how the command reaches the guest. Default: the same as its [VM handle](crate::Vm::via).
    ///
    /// With [`Via::Agent`] it runs even if the guest has broken its network, sshd, PAM or sudo. It gets no login
    /// session, so `pam_limits` and `XDG_RUNTIME_DIR` do not apply, and no shell startup file is read. The command
    /// fails with [`ErrorKind::Unsupported`] if the VM has no agent.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// use fleetbox::Via;
    ///
    /// vm.shell("systemctl stop ssh").sudo().via(Via::Agent).run().await?;
    /// assert!(vm.connect(22).await.is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub fn via(&mut self, via: Via) -> &mut Self {
        self.session = self.session.with_via(via);
        self
    }

    /// Sets where standard input comes from. Default: [`Stdio::Null`], or [`Stdio::Piped`] for [`Command::spawn`] in a
    /// terminal. Only `spawn` can use a pipe.
    pub fn stdin(&mut self, stdin: Stdio) -> &mut Self {
        self.stdin = Some(Stdin::Stdio(stdin));
        self
    }

    /// Sends these bytes to the command's standard input, followed by end-of-file.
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

    /// Sets a timeout, measured from the call that starts the command and including the time to connect. Default: no
    /// timeout.
    ///
    /// When the timeout expires, the command is terminated. Once it has exited, the waiting call returns
    /// [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut).
    pub fn timeout(&mut self, timeout: Duration) -> &mut Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the maximum number of bytes to collect from standard output and from standard error. Default: 256 MiB each.
    /// If the command writes more, it is terminated and the call fails.
    pub fn output_limit_bytes(&mut self, bytes: u64) -> &mut Self {
        self.output_limit_bytes = bytes;
        self
    }

    /// Runs the command in a terminal. All its output then arrives on standard output.
    pub fn tty(&mut self, terminal: Terminal) -> &mut Self {
        self.terminal = Some(terminal);
        self
    }

    /// Runs the command to completion and collects its output.
    ///
    /// As in the standard library, an unsuccessful exit status is not an error; use [`Command::run`] to treat it as
    /// one. Anything that the login shell's startup files print to standard output before the command starts is
    /// omitted.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec),
    ///   [`ErrorKind::InvalidPath`](crate::ErrorKind::InvalidPath): NUL in an argument, an invalid variable name, a
    ///   relative directory, or more than 128 KiB of text. Nothing was sent to the guest.
    /// - [`ErrorKind::Connect`](crate::ErrorKind::Connect) and the other connection errors: nothing was run.
    /// - [`ErrorKind::ConnectionLost`](crate::ErrorKind::ConnectionLost): the command's outcome is unknown. fleetbox
    ///   never retries it.
    /// - [`ErrorKind::TimedOut`](crate::ErrorKind::TimedOut): the timeout expired.
    /// - [`ErrorKind::CommandFailed`](crate::ErrorKind::CommandFailed): the output exceeded its size limit.
    ///
    /// Dropping the future terminates the command. Each call runs the command again.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let output = vm.command("cat").arg("/etc/os-release").output().await?;
    /// println!("{}: {}", output.status, output.stdout_text());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn output(&mut self) -> Result<Output> {
        let output = self.collect().await?;
        Box::pin(self.check_directory_was_entered(&output.status)).await?;
        Ok(output)
    }

    async fn collect(&self) -> Result<Output> {
        let limit = self.output_limit_bytes;
        let sink = |stdio: Option<Stdio>| match stdio {
            Some(Stdio::Null) => Sink::Discard,
            _ => Sink::Collect { bytes: Vec::new(), limit },
        };
        // `false`: only `spawn` can pipe standard input.
        let request = self.request(sink(self.stdout), sink(self.stderr), false)?;
        let ended = RunningCommand::start(&self.session, request).ended().await?;
        Ok(Output { status: ended.status, stdout: ended.stdout, stderr: ended.stderr })
    }

    /// Like [`Command::output`], but returns [`ErrorKind::CommandFailed`](crate::ErrorKind::CommandFailed)
    /// if the command fails. The error carries the output ([`Error::output`](crate::Error::output)) and quotes the last
    /// lines of standard error.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// match vm.command("ls").arg("/missing").run().await {
    ///     Ok(output) => println!("{}", output.stdout_text()),
    ///     Err(e) if e.output().is_some() => eprintln!("{}", e.report()),
    ///     Err(e) => return Err(e),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run(&mut self) -> Result<Output> {
        let output = self.collect().await?;
        // Unlike `output`, this needs no probe of the working directory. A failed `cd` is an error here anyway, which
        // quotes the shell's message.
        if output.status.success() {
            return Ok(output);
        }
        Err(output::failure(&self.label(), output).vm(self.session.vm()))
    }

    /// Runs the command to completion and returns only its exit status. Output is redirected to `/dev/null`, or read
    /// and discarded if the stream is set to [`Stdio::Piped`]. Returns the same errors as [`Command::output`].
    pub async fn status(&mut self) -> Result<ExitStatus> {
        let mut quiet = self.clone();
        quiet.stdout = Some(self.stdout.unwrap_or(Stdio::Null));
        quiet.stderr = Some(self.stderr.unwrap_or(Stdio::Null));
        let request = quiet.request(Sink::Discard, Sink::Discard, false)?;
        let status = RunningCommand::start(&self.session, request).ended().await?.status;
        self.check_directory_was_entered(&status).await?;
        Ok(status)
    }

    /// Fails if the program never ran because the shell could not enter the working directory.
    async fn check_directory_was_entered(&self, status: &ExitStatus) -> Result<()> {
        // A wrapper gets the directory as an option, so the shell text has no `cd` then.
        if status.code() != Some(1) || self.current_dir.is_none() || self.wrapper.is_some() {
            return Ok(());
        }

        // The shell text exits with code 1 if `cd` fails, but so may the program. To tell the two apart, run `true` in
        // the same directory as the same user.
        let mut probe = Self::new(self.session.clone(), "true");
        probe.current_dir.clone_from(&self.current_dir);
        probe.user.clone_from(&self.user);
        probe.purpose = self.purpose;
        probe.timeout = self.timeout;
        let request = probe.for_fleetbox().request(Sink::Discard, Sink::Tail(Vec::new()), false)?;
        match RunningCommand::start(&self.session, request).ended().await {
            Ok(ended) if ended.status.code() == Some(1) => Err(Error::new(
                ErrorKind::InvalidPath,
                format!("cannot start `{}`", self.label()),
            )
            .vm(self.session.vm())
            .because(&output::tail(&ended.stderr))
            .hint("use a working directory that exists in the guest, and that the user may enter")),
            // The directory can be entered, or the probe itself has failed. Either way, the command's own status
            // stands.
            _ => Ok(()),
        }
    }

    /// Starts the command and returns a [`Child`] with its piped streams. A command blocks when a pipe is full, so read
    /// both standard output and standard error, or set the stream you do not need to [`Stdio::Null`].
    ///
    /// A command with piped output uses a dedicated SSH connection, so that a slow reader does not delay other
    /// commands. The connection is reused after the command exits.
    ///
    /// # Errors
    /// Returns the same errors as [`Command::output`] if the command cannot be started.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// use fleetbox::Stdio;
    /// use tokio::io::{AsyncBufReadExt, BufReader};
    ///
    /// let mut child = vm.command("journalctl").arg("-f").sudo().stderr(Stdio::Null).spawn().await?;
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

    /// Marks a command that fleetbox runs for itself. It stays out of the transcript (the list of a test's commands),
    /// and its output is in English whatever the guest's locale.
    pub(crate) fn for_fleetbox(&mut self) -> &mut Self {
        self.skip_transcript().env("LC_ALL", "C")
    }

    /// Runs the command as root through the guest agent, so that it works whatever the test has done to SSH and sudo. A
    /// guest without an agent runs it over SSH, as root only with [`Command::sudo`].
    pub(crate) fn prefer_agent(&mut self) -> &mut Self {
        self.purpose = Purpose::Fleetbox;
        self
    }

    /// Marks a command that is repeated until a booting guest answers.
    pub(crate) fn polling(&mut self) -> &mut Self {
        self.purpose = Purpose::Poll;
        self
    }

    /// Runs the program through `wrapper`, which runs it elsewhere, such as in a container. The wrapper's arguments are
    /// the variables, directory, user and terminal in the syntax of `podman exec`, then `--` and the command.
    pub(crate) fn through(&mut self, wrapper: &'static str) -> &mut Self {
        self.wrapper = Some(wrapper);
        self
    }

    /// Keeps the command out of the transcript.
    pub(crate) fn skip_transcript(&mut self) -> &mut Self {
        self.skips_transcript = true;
        self
    }

    pub(super) fn pipes(&self) -> SpawnPipes {
        let stdin = match &self.stdin {
            Some(Stdin::Stdio(stdio)) => *stdio == Stdio::Piped,
            Some(Stdin::Bytes(_)) => false,
            None => self.terminal.is_some(),
        };
        SpawnPipes {
            stdin,
            stdout: self.stdout != Some(Stdio::Null),
            // A terminal sends all output to standard output.
            stderr: self.stderr != Some(Stdio::Null) && self.terminal.is_none(),
        }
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

/// Runs a script that waits for the guest's background work, such as the rest of its boot. The guest is usable without
/// that, so the exit status is ignored, and exceeding `limit` only logs a warning.
pub(crate) async fn settle(session: &Session, script: &str, limit: Duration) -> Result<()> {
    match Command::shell(session.clone(), script).timeout(limit).output().await {
        Err(e) if e.kind() == ErrorKind::TimedOut => {
            log::warn!("{} does not settle; it is used as it is", session.vm());
            Ok(())
        }
        result => result.map(drop),
    }
}
