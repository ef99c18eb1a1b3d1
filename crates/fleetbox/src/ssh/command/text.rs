//! Checks a [`Command`], and turns it into a request with the shell text that runs it.
//!
//! SSH has no arguments, environment or working directory for a command, only one string for the user's shell. For
//! `ls -l` in `/etc`, that string is:
//!
//! ```text
//! printf %s MARK
//! export FLEETBOX_COMMAND=MARK
//! cd /etc || exit 1
//! exec ls -l </dev/null
//! ```
//!
//! `MARK` is unique to the command. `preamble` uses it to find the start of the output, and `signalling` to find the
//! command's processes. The guest agent, a root process that runs commands without SSH, gets the same text without the
//! first line, and never needs sudo.

use std::io::Cursor;

use super::{Command, Program, Purpose, ROOT, Stdin, Stdio};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::value::is_variable;
use crate::model::agent::Via;
use crate::ssh::agent::{AgentCommand, AgentUse, AgentUser};
use crate::ssh::input::Input;
use crate::ssh::preamble::Preamble;
use crate::ssh::request::{CommandRequest, TEXT_BYTES_MAX};
use crate::ssh::signalling::CommandMark;
use crate::ssh::sink::Sink;
use crate::ssh::{output, quote};

/// How many characters of a command, a variable's name and a directory are shown in messages.
const LABEL_CHARS: usize = 120;
const VARIABLE_CHARS: usize = 40;
const DIRECTORY_CHARS: usize = 80;

impl Command {
    /// Checks the command and builds its request. If `has_piped_input` is set, the caller adds that input afterwards.
    pub(in crate::ssh) fn request(
        &self,
        stdout: Sink,
        stderr: Sink,
        has_piped_input: bool,
    ) -> Result<CommandRequest> {
        self.check_options()?;

        let mark = CommandMark::new();
        let input = self.fixed_input();
        let redirections = self.redirections(has_piped_input || input.is_some());

        // The login shell's startup files may print something, so print the mark to show where the command's own output
        // begins. A terminal is meant to show that text too.
        let mut text = Vec::new();
        let mut printed_mark = None;
        if self.terminal.is_none() {
            text.extend_from_slice(format!("printf %s {}\n", mark.as_str()).as_bytes());
            printed_mark = Some(mark.as_str());
        }
        let preamble = Preamble::ending_at(printed_mark);
        text.extend_from_slice(&self.ssh_text(&mark));
        text.extend_from_slice(&redirections);

        if text.contains(&0) {
            return Err(self.invalid("contains NUL", "pass such bytes on standard input"));
        }
        if text.len() > TEXT_BYTES_MAX {
            return Err(self.invalid(
                "is longer than the 128 KiB that a guest accepts",
                "pass the data on standard input, or copy a file",
            ));
        }

        // The transport is only chosen later, so the request carries the text for SSH and, in `agent`, any text for the
        // agent. `alone` and `drained` force a dedicated or a shared connection, and callers may set them later.
        Ok(CommandRequest {
            text,
            agent: self.agent_use(&mark, &redirections)?,
            mark,
            preamble,
            label: self.label(),
            terminal: self.terminal.clone(),
            input,
            stdout,
            stderr,
            timeout: self.timeout,
            alone: false,
            drained: false,
            skips_transcript: self.skips_transcript,
            // A keeper is a background process that keeps a connection open between CLI commands. Its login may predate
            // a change to the user's groups or limits, so it is checked first.
            checks_login: self.session.keeper().get().is_some(),
        })
    }

    fn check_options(&self) -> Result<()> {
        if let Some((name, _)) = self.env.iter().find(|(name, _)| !is_variable(name)) {
            let name = output::label(name, VARIABLE_CHARS);
            return Err(self.invalid(
                &format!("sets an environment variable with the invalid name \"{name}\""),
                "use letters, digits and underscores, and do not start with a digit",
            ));
        }
        if let Some(dir) = &self.current_dir
            && !dir.starts_with(b"/")
        {
            let dir = output::label(dir, DIRECTORY_CHARS);
            let text = format!("the working directory {dir} is not absolute");
            return Err(Error::new(ErrorKind::InvalidPath, text)
                .vm(self.session.vm())
                .hint("use an absolute guest path, such as /tmp"));
        }
        if self.user.as_deref() == Some("") {
            let hint = "give a user's name, or `#` and a UID";
            return Err(self.invalid("has an empty user name", hint));
        }
        // The shell's `exec` could take a leading hyphen for one of its own options.
        if let Program::Exec(words) = &self.program
            && (words[0].is_empty() || words[0].starts_with(b"-"))
        {
            return Err(self.invalid(
                "begins with an empty word or an option",
                "begin with the program's name or path",
            ));
        }
        Ok(())
    }

    fn invalid(&self, problem: &str, hint: &str) -> Error {
        Error::new(ErrorKind::InvalidSpec, format!("the command `{}` {problem}", self.label()))
            .vm(self.session.vm())
            .hint(hint)
    }

    /// Returns the input that is known in advance: a guest program's source code, and then any `stdin_bytes`.
    fn fixed_input(&self) -> Option<Input> {
        let bytes = match &self.stdin {
            Some(Stdin::Bytes(bytes)) => [&self.delivery[..], bytes].concat(),
            _ if self.delivery.is_empty() => return None,
            _ => self.delivery.clone(),
        };
        Some(Box::new(Cursor::new(bytes)))
    }

    /// Decides what the guest agent does for this command. Fails if the command requires an agent and the VM has none.
    fn agent_use(&self, mark: &CommandMark, redirections: &[u8]) -> Result<Option<AgentUse>> {
        let command_as = |user| AgentCommand {
            text: [&self.text(mark), redirections].concat(),
            user,
            ends_with_caller: false,
        };
        let agent_check = self.session.agent_state().require();
        let has_agent = agent_check.is_ok();

        Ok(match (self.purpose, self.session.via()) {
            // fleetbox's own commands must work whatever a test has done to SSH and sudo. They try the agent first, and
            // fall back to SSH.
            (Purpose::Fleetbox, _) if has_agent => {
                Some(AgentUse::Preferred(command_as(AgentUser::Fleetbox)))
            }
            // The caller has asked for the agent, so there is no fallback.
            (Purpose::User | Purpose::Poll, Via::Agent) => {
                agent_check.map_err(|e| e.vm(self.session.vm()))?;
                let user = match (&self.user, self.wrapper) {
                    // A wrapper, which runs the command in a container, needs root (`AgentUser::Fleetbox`). It gets the
                    // user as an option.
                    (_, Some(_)) => AgentUser::Fleetbox,
                    (Some(user), None) => AgentUser::Other(user.clone()),
                    (None, None) => AgentUser::Login,
                };
                Some(AgentUse::Required(command_as(user)))
            }
            // The command goes over SSH, and the agent is only asked for the cause if SSH fails.
            (Purpose::User, Via::Ssh) if has_agent => Some(AgentUse::ToExplain),
            // SSH alone: there is no agent, or the command polls a booting guest, which a diagnosis would slow down.
            _ => None,
        })
    }

    /// Returns the shell text without sudo and redirections.
    ///
    /// The text exports the mark and ends in `exec`, because `/proc/PID/environ` only shows the variables that a
    /// program was started with.
    fn text(&self, mark: &CommandMark) -> Vec<u8> {
        match (self.wrapper, &self.program) {
            (Some(wrapper), Program::Exec(words)) => self.wrapped_text(mark, wrapper, words),
            _ => self.direct_text(mark),
        }
    }

    /// Returns [`Command::text`], inside `sudo sh -c` if the command runs as another user.
    fn ssh_text(&self, mark: &CommandMark) -> Vec<u8> {
        let inner = self.text(mark);
        let Some(user) = &self.user else { return inner };
        // A wrapper gets the user as an option instead.
        if self.wrapper.is_some() {
            return inner;
        }

        // The mark is exported twice: here for sudo itself, and in `inner` because sudo starts its child without it.
        let mut text = Vec::new();
        mark.export(&mut text);
        text.extend_from_slice(b"exec sudo -n");
        if user != ROOT {
            quote::words(&mut text, [b"-u", user.as_bytes()]);
        }
        text.extend_from_slice(b" -- sh -c");
        quote::words(&mut text, [inner.as_slice()]);
        text
    }

    fn redirections(&self, has_input: bool) -> Vec<u8> {
        let mut text = Vec::new();
        if !has_input {
            text.extend_from_slice(b" </dev/null");
        }
        if self.stdout == Some(Stdio::Null) {
            text.extend_from_slice(b" >/dev/null");
        }
        if self.stderr == Some(Stdio::Null) {
            text.extend_from_slice(b" 2>/dev/null");
        }
        text
    }

    /// Returns text that passes the command and its options to a wrapper, a program that runs it in a container. See
    /// [`Command::through`].
    fn wrapped_text(&self, mark: &CommandMark, wrapper: &str, words: &[Vec<u8>]) -> Vec<u8> {
        let mut options: Vec<Vec<u8>> = Vec::new();
        for (name, value) in &self.env {
            options.push([b"--env=", &name[..], b"=", value].concat());
        }
        if let Some(dir) = &self.current_dir {
            options.push([b"--workdir=", &dir[..]].concat());
        }
        let user = match self.user.as_deref() {
            Some(ROOT) => Some("0:0"),
            // `#UID` is sudo's syntax. The wrapper takes a plain number.
            Some(user) => Some(user.trim_start_matches('#')),
            None => self.wrapped_user.as_deref(),
        };
        if let Some(user) = user {
            options.push(format!("--user={user}").into_bytes());
        }
        if self.terminal.is_some() {
            options.push(b"--tty".to_vec());
        }
        options.push(b"--".to_vec());

        let mut text = Vec::new();
        mark.export(&mut text);
        text.extend_from_slice(format!("exec {wrapper}").as_bytes());
        quote::words(&mut text, options.iter().chain(words).map(Vec::as_slice));
        text
    }

    /// Returns `export …; cd …; exec program args`.
    fn direct_text(&self, mark: &CommandMark) -> Vec<u8> {
        let mut text = Vec::new();
        mark.export(&mut text);
        for (name, value) in &self.env {
            text.extend_from_slice(b"export ");
            text.extend_from_slice(name);
            text.push(b'=');
            quote::word(&mut text, value);
            text.push(b'\n');
        }
        if let Some(dir) = &self.current_dir {
            text.extend_from_slice(b"cd ");
            quote::word(&mut text, dir);
            text.extend_from_slice(b" || exit 1\n");
        }
        match &self.program {
            Program::Exec(words) => {
                text.extend_from_slice(b"exec");
                quote::words(&mut text, words.iter().map(Vec::as_slice));
            }
            Program::Shell(shell) => {
                // The login shell that reads this text has already read its startup file. `--norc` keeps the new bash
                // from reading it again.
                text.extend_from_slice(
                    b"case ${SHELL-} in */bash) set -- \"$SHELL\" --norc;; \
                      *) set -- \"${SHELL:-/bin/sh}\";; esac\nexec \"$@\" -c",
                );
                quote::words(&mut text, [shell.as_slice()]);
            }
        }
        text
    }

    /// Returns the command as errors and the transcript show it, such as `sudo ls -l`.
    pub(super) fn label(&self) -> String {
        if let Some(shown) = &self.shown_as {
            return output::label(shown.as_bytes(), LABEL_CHARS);
        }

        let mut text = Vec::new();
        if let Some(wrapper_name) = self.wrapper.and_then(|path| path.rsplit('/').next()) {
            text.extend_from_slice(format!("{wrapper_name} ").as_bytes());
        }
        match self.user.as_deref() {
            Some(ROOT) => text.extend_from_slice(b"sudo "),
            Some(user) => text.extend_from_slice(format!("sudo -u {user} ").as_bytes()),
            None => {}
        }
        match &self.program {
            Program::Exec(words) => {
                quote::word(&mut text, &words[0]);
                quote::words(&mut text, words[1..].iter().map(Vec::as_slice));
            }
            Program::Shell(shell) => text.extend_from_slice(shell),
        }
        output::label(&text, LABEL_CHARS)
    }
}
