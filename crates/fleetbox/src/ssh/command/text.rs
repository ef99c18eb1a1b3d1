//! Owns the checks of a command, and the shell text that runs it.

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

/// How many characters of a command are shown in messages.
const LABEL_CHARS: usize = 120;

impl Command {
    /// Checks the command and writes its shell text. `piped` says that the caller will write to standard input.
    pub(in crate::ssh) fn request(
        &self,
        stdout: Sink,
        stderr: Sink,
        piped: bool,
    ) -> Result<CommandRequest> {
        let bad = |what: &str, hint: &str| {
            Err(Error::new(
                ErrorKind::InvalidSpec,
                format!("the command `{}` {what}", self.label()),
            )
            .vm(self.session.vm())
            .hint(hint))
        };
        if let Some((name, _)) = self.env.iter().find(|(name, _)| !is_variable(name)) {
            return bad(
                &format!(
                    "sets an environment variable with the invalid name \"{}\"",
                    output::label(name, 40)
                ),
                "use letters, digits and underscores, and do not start with a digit",
            );
        }
        if let Some(dir) = self.current_dir.as_ref().filter(|dir| !dir.starts_with(b"/")) {
            let text = format!("the working directory {} is not absolute", output::label(dir, 80));
            return Err(Error::new(ErrorKind::InvalidPath, text)
                .vm(self.session.vm())
                .hint("use an absolute guest path, such as /tmp"));
        }
        if self.user.as_deref() == Some("") {
            return bad("has an empty user name", "give a user's name, or `#` and a UID");
        }
        if let Program::Exec(words) = &self.program
            && (words[0].is_empty() || words[0].starts_with(b"-"))
        {
            return bad(
                "begins with an empty word or an option",
                "begin with the program's name or path",
            );
        }
        let mark = CommandMark::new();
        // Callers that write to standard input set their pipe afterwards.
        let input = match &self.stdin {
            Some(Stdin::Bytes(bytes)) => Some([&self.delivery[..], bytes].concat()),
            _ => Some(self.delivery.clone()).filter(|source| !source.is_empty()),
        };
        let input = input.map(|bytes| Box::new(Cursor::new(bytes)) as Input);
        let redirections = self.redirections(piped || input.is_some());
        let mut text = [self.ssh_text(&mark), redirections.clone()].concat();
        // The login shell's start-up files may have printed something. A terminal shows that, too.
        let preamble = Preamble::ending_at(self.terminal.is_none().then_some(mark.as_str()));
        if self.terminal.is_none() {
            text.splice(0..0, format!("printf %s {}\n", mark.as_str()).into_bytes());
        }
        if text.contains(&0) {
            return bad("contains NUL", "pass such bytes on standard input");
        }
        if text.len() > TEXT_BYTES_MAX {
            return bad(
                "is longer than the 128 KiB that a guest accepts",
                "pass the data on standard input, or copy a file",
            );
        }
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
            checks_login: self.session.keeper().get().is_some(),
        })
    }

    /// What the guest agent does for this command. Fails if it must run the command, but the VM has none.
    fn agent_use(&self, mark: &CommandMark, redirections: &[u8]) -> Result<Option<AgentUse>> {
        let command = |user| AgentCommand {
            text: [&self.text(mark), redirections].concat(),
            user,
            ends_with_caller: false,
        };
        let has_agent = self.session.agent_state().require();
        Ok(match (self.purpose, self.session.via()) {
            (Purpose::Fleetbox, _) => {
                has_agent.ok().map(|()| AgentUse::Preferred(command(AgentUser::Fleetbox)))
            }
            (_, Via::Agent) => {
                has_agent.map_err(|e| e.vm(self.session.vm()))?;
                let user = match (&self.user, self.wrapper) {
                    // A wrapper needs root, and passes the user on.
                    (_, Some(_)) => AgentUser::Fleetbox,
                    (Some(user), None) => AgentUser::Other(user.clone()),
                    (None, None) => AgentUser::Login,
                };
                Some(AgentUse::Required(command(user)))
            }
            (Purpose::User, Via::Ssh) => has_agent.ok().map(|()| AgentUse::ToExplain),
            (Purpose::Poll, Via::Ssh) => None,
        })
    }

    /// Writes `export …; cd …; exec program args`. The mark is exported before an `exec`, because only variables that a
    /// program was started with appear in `/proc/PID/environ`.
    fn text(&self, mark: &CommandMark) -> Vec<u8> {
        match (self.wrapper, &self.program) {
            (Some(wrapper), Program::Exec(words)) => self.wrapped_text(mark, wrapper, words),
            _ => self.direct_text(mark),
        }
    }

    /// The same, inside of sudo if the command is for another user.
    fn ssh_text(&self, mark: &CommandMark) -> Vec<u8> {
        let inner = self.text(mark);
        let (Some(user), None) = (&self.user, self.wrapper) else { return inner };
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

    fn wrapped_text(&self, mark: &CommandMark, wrapper: &str, words: &[Vec<u8>]) -> Vec<u8> {
        let mut options = Vec::new();
        options.extend(
            self.env.iter().map(|(name, value)| [b"--env=", &name[..], b"=", value].concat()),
        );
        options.extend(self.current_dir.iter().map(|dir| [b"--workdir=", &dir[..]].concat()));
        let user = match self.user.as_deref() {
            Some(ROOT) => Some("0:0"),
            Some(user) => Some(user.trim_start_matches('#')),
            None => self.wrapped_user.as_deref(),
        };
        options.extend(user.map(|user| format!("--user={user}").into_bytes()));
        options.extend(self.terminal.is_some().then(|| b"--tty".to_vec()));
        options.push(b"--".to_vec());
        let mut text = Vec::new();
        mark.export(&mut text);
        text.extend_from_slice(format!("exec {wrapper}").as_bytes());
        quote::words(&mut text, options.iter().chain(words).map(Vec::as_slice));
        text
    }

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
                // This text is read by the user's login shell, which has already read its start-up file; `--norc` keeps
                // bash from reading it again.
                text.extend_from_slice(
                    b"case ${SHELL-} in */bash) set -- \"$SHELL\" --norc;; \
                      *) set -- \"${SHELL:-/bin/sh}\";; esac\nexec \"$@\" -c",
                );
                quote::words(&mut text, [shell.as_slice()]);
            }
        }
        text
    }

    pub(super) fn label(&self) -> String {
        if let Some(shown) = &self.shown_as {
            return output::label(shown.as_bytes(), LABEL_CHARS);
        }
        let mut text = Vec::new();
        match &self.program {
            Program::Exec(words) => {
                quote::words(&mut text, words.iter().map(Vec::as_slice));
                text.remove(0);
            }
            Program::Shell(shell) => text.extend_from_slice(shell),
        }
        match self.user.as_deref() {
            Some(ROOT) => drop(text.splice(0..0, *b"sudo ")),
            Some(user) => drop(text.splice(0..0, format!("sudo -u {user} ").into_bytes())),
            None => {}
        }
        if let Some(wrapper) = self.wrapper.and_then(|path| path.rsplit('/').next()) {
            text.splice(0..0, format!("{wrapper} ").into_bytes());
        }
        output::label(&text, LABEL_CHARS)
    }
}
