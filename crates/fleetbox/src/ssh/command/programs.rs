//! Builds the commands that start fleetbox's own programs, from the crate's `guest/` directory.
//!
//! A program's source code is sent with the command that starts it. So it needs no writable or executable directory in
//! the guest, and a guest never runs another release's copy.

use super::Command;
use crate::guest::{self, PythonProgram, Script};
use crate::ssh::{Session, shell_word};

impl Command {
    /// Runs a shell script. The caller adds its arguments.
    pub(crate) fn script(session: &Session, script: Script) -> Self {
        let mut command = Self::shell_for(session, script);
        // The final `sh` becomes `$0`, so that the caller's arguments begin at `$1`.
        command.args(["-c", &script.code(), "sh"]);
        command
    }

    /// Runs a shell script whose text and arguments must not appear in the process list or in sudo's log. They are sent
    /// on standard input, so the script cannot have any other input.
    pub(crate) fn hidden_script(session: &Session, script: Script, arguments: &[&str]) -> Self {
        let words: Vec<_> = arguments.iter().map(|word| shell_word(word)).collect();
        // The braces make the shell read the whole text before any of it runs. `delivery` is what the command gets
        // first on standard input.
        let text = format!("set -- {}\n{{\n{}\n}} </dev/null\n", words.join(" "), script.code());
        Self { delivery: text.into_bytes(), ..Self::shell_for(session, script) }
    }

    /// Runs a Python program as root. The caller adds its arguments and its input.
    pub(crate) fn python(session: &Session, program: &PythonProgram) -> Self {
        Self::python_with(session, program, "")
    }

    /// `settings` is Python code that defines global variables for the program.
    pub(crate) fn python_with(session: &Session, program: &PythonProgram, settings: &str) -> Self {
        // `guest::PYTHON` finds the interpreter, and gives it the one line `bootstrap`. That line reads the program
        // from standard input (`delivery.input`), and leaves any further input to the program.
        let delivery = program.delivery(settings, guest::CACHE_DIR);
        let mut command =
            Self { delivery: delivery.input, ..Self::shell_for(session, program.main) };
        command.args(["-c", &guest::PYTHON.code(), &delivery.bootstrap]).sudo();
        command
    }

    /// Connects to a program that was already running when the guest's snapshot was taken, instead of starting it again
    /// in the restored VM. The program listens on a FIFO in `directory`, and takes over this command's standard input
    /// and output.
    pub(crate) fn handover(session: &Session, directory: &str) -> Self {
        let mut command = Self::script(session, guest::handover::CALL);
        command.arg(directory).sudo().prefer_agent();
        command
    }

    fn shell_for(session: &Session, script: Script) -> Self {
        Self {
            shown_as: Some(format!("fleetbox's {}", script.path)),
            ..Self::new(session.clone(), "sh")
        }
    }
}
