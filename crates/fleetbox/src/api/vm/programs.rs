//! Starts the programs of `guest/` in a [`Vm`].

use super::Vm;
use crate::guest::{PythonProgram, Script};
use crate::ssh::Command;

impl Vm {
    pub(crate) fn script(&self, script: Script) -> Command {
        Command::script(self.session(), script)
    }

    /// The program runs as root.
    pub(crate) fn python(&self, program: &PythonProgram) -> Command {
        Command::python(self.session(), program)
    }
}

/// Prepares one of fleetbox's own scripts, for the CLI.
pub fn guest_script(vm: &Vm, script: Script) -> Command {
    vm.script(script)
}
