//! Starts a program in a guest with a given working directory and environment variables.
//!
//! On a command line, the variables' values would end up in sudo's log and in fleetbox's messages. So they are written
//! to a script in the guest, and the command only names that script.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use fleetbox::__private::{ENTER_NAMESPACE, script_code, shell_bytes};
use fleetbox::{Result, Vm};

use super::variables::Variables;

/// Describes how to start a program.
pub(crate) struct Launch {
    /// The working directory. Without one, the program starts in the user's home directory.
    pub dir: Option<PathBuf>,
    pub variables: Variables,
    /// The program and its arguments.
    pub words: Vec<OsString>,
}

/// A script in the guest that prepares the environment, and then replaces itself with the program.
pub(crate) struct LaunchScript {
    path: String,
}

impl Launch {
    /// Writes the script to the guest. Only the login user and root can read it.
    pub(crate) async fn write(&self, vm: &Vm) -> Result<LaunchScript> {
        let script = LaunchScript { path: format!("/tmp/fleetbox-{}.sh", vm.name()) };
        let mut write = vm.command("sh");
        write.args(["-c", r#"umask 077 && cat >"$0""#, &script.path]);
        write.stdin_bytes(self.script(&script.pid_file())).run().await?;
        Ok(script)
    }

    /// Builds the script from bytes, because paths and variables need not be UTF-8.
    fn script(&self, pid_file: &str) -> Vec<u8> {
        // `exec` keeps the shell's process ID, so this is also the program's.
        let mut text = format!("echo $$ >{pid_file}\n").into_bytes();
        // 255 is fleetbox's exit code for a program that could not be run.
        match &self.dir {
            Some(dir) => text.extend([b"cd -- ", &quoted(dir)[..], b" || exit 255\n"].concat()),
            None => text.extend(b"cd 2>/dev/null || cd /\n"),
        }

        // The variables are set with env(1), because a shell rejects names such as CARGO_BIN_EXE_my-tool. OLDPWD is
        // only a leftover of the `cd` above.
        text.extend(b"exec env -u OLDPWD -- PATH=");
        for dir in &self.variables.path {
            text.extend([&quoted(dir)[..], b":"].concat());
        }
        text.extend(b"\"$PATH\"");
        for (name, value) in &self.variables.values {
            text.extend([b" ", &quoted(name)[..], b"=", &quoted(value)].concat());
        }

        // If the program's path contains `=`, env would take it for another variable, and succeed without running
        // anything. So env runs `nice -n 0` instead, which runs the program and changes nothing else.
        if self.words[0].as_encoded_bytes().contains(&b'=') {
            text.extend(b" \"$(command -v nice)\" -n 0");
        }
        for word in &self.words {
            text.extend([b" ", &quoted(word)[..]].concat());
        }
        text
    }
}

impl LaunchScript {
    /// The guest file that holds the program's process ID once it has started.
    pub(crate) fn pid_file(&self) -> String {
        format!("{}.pid", self.path)
    }

    /// The command that runs the script as the login user or as root.
    pub(crate) fn words(&self) -> Vec<OsString> {
        vec!["sh".into(), (&self.path).into()]
    }

    /// A command for root that runs the script as `user`, inside the guest's mount namespace for shared host files, if
    /// it has one.
    pub(crate) fn words_as(&self, user: &str) -> Vec<OsString> {
        ["sh", "-c", &script_code(ENTER_NAMESPACE), "sh", user, &self.path].map(Into::into).into()
    }
}

/// Quotes text for the guest's shell.
fn quoted(text: impl AsRef<Path>) -> Vec<u8> {
    shell_bytes(text.as_ref().as_os_str().as_encoded_bytes())
}
