//! Applies the few restrictions that a VMM gets on macOS: extra arguments, a working directory, and no core dumps. It
//! is the much weaker counterpart of `sys/linux/confine.rs`.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Resource, Rlimit, setrlimit};

#[derive(Debug)]
pub(crate) struct Limits {
    /// Extra arguments that make the program restrict itself, such as QEMU's option to exit with its parent.
    pub arguments: &'static [&'static str],
    /// Whether the child may dump core. A dump contains all of its memory.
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
        let disable_core_dumps = || -> io::Result<()> {
            Ok(setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) })?)
        };
        // SAFETY: the closure runs between fork and exec, makes one system call and allocates nothing.
        unsafe { command.pre_exec(disable_core_dumps) };
    }
}
