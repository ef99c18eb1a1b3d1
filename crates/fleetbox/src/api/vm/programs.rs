//! Builds the commands that run fleetbox's own scripts and Python programs (`guest/`) in a [`Vm`].
//!
//! A program's text travels with its command, so nothing has to be installed in the guest. The methods serve the
//! library, and the free functions serve the CLI through `__private`.
//!
//! An installed copy would need a writable disk, which tests take away on purpose. It would also have to be verified,
//! and that would take longer than most of the scripts do.

use std::time::Duration;

use super::Vm;
use crate::guest::{self, PythonProgram, Script};
use crate::ssh::Command;

const SCRIPT_TIMEOUT: Duration = Duration::from_mins(10);
const SCRIPT_OUTPUT_BYTES_MAX: u64 = 64 * 1024;

impl Vm {
    /// Returns a command that runs a shell script as the login user.
    pub(crate) fn script(&self, script: Script) -> Command {
        Command::script(self.session(), script)
    }

    /// Returns a command that runs a Python program as root.
    pub(crate) fn python(&self, program: &PythonProgram) -> Command {
        Command::python(self.session(), program)
    }
}

/// Returns a command that runs one of fleetbox's scripts as the login user.
pub fn guest_script(vm: &Vm, script: Script) -> Command {
    vm.script(script)
}

/// Returns a command that runs a script as root, through the guest agent (which needs no SSH) if there is one, with
/// limits on time and output. It runs in the C locale, and is not listed among a test's commands (`for_fleetbox`).
pub fn root_script(vm: &Vm, script: Script) -> Command {
    let mut command = vm.script(script);
    command
        .sudo()
        .prefer_agent()
        .for_fleetbox()
        .timeout(SCRIPT_TIMEOUT)
        .output_limit_bytes(SCRIPT_OUTPUT_BYTES_MAX);
    command
}

/// The text of a script, for a command that the CLI puts together itself.
pub fn script_code(script: Script) -> String {
    script.code()
}

/// Returns the command for the file relay, which mounts the host's files in the guest. Returns `None` on the fake
/// backend, whose commands run on the host.
pub fn file_relay(vm: &Vm) -> Option<Command> {
    if !vm.has_capability(|can| can.guest) {
        return None;
    }
    let mut command = vm.python(&guest::share::RELAY);
    command.prefer_agent().for_fleetbox();
    Some(command)
}
