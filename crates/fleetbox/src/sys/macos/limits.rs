//! Owns the few things that a VMM gives up on macOS between `fork` and `exec`. It must not know which program is run.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Resource, Rlimit, setrlimit};

#[derive(Debug)]
pub(crate) struct Limits {
    /// Further arguments, by which the program limits itself.
    pub arguments: &'static [&'static str],
    /// Whether core files may be written, which have all of the memory in them.
    pub core_files: bool,
    pub directory: PathBuf,
}

impl Limits {
    /// Makes the child of `command` obey the limits. The caller must clear the environment.
    pub(crate) fn apply(self, command: &mut Command) {
        command.args(self.arguments).current_dir(self.directory);
        if self.core_files {
            return;
        }
        let none = || -> io::Result<()> {
            Ok(setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?)
        };
        // SAFETY: the closure runs between fork and exec, makes one system call and allocates nothing.
        unsafe { command.pre_exec(none) };
    }
}
