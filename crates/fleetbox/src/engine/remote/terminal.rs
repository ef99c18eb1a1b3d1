//! Lets logins to remote hosts run in parallel, but prompt one at a time.
//!
//! ssh and kubectl's credential plugins prompt on `/dev/tty`. If two do so at once, the first to finish turns echo back on, and
//! the second passphrase is shown. Running all logins in turn would make each wait for any silent host.
//!
//! So a login starts as a background job. If it touches the terminal, the kernel stops it (SIGTTIN or SIGTTOU). It is then killed,
//! and started again in the foreground when the terminal is free. Merely continuing it would not do: it may have saved the
//! terminal's settings during another prompt, and would restore those.

use std::fs::File;
use std::time::Duration;

use rustix::process::{Pid, WaitId, WaitIdOptions, getpgrp, waitid};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr};
use tokio::process::Command;

use super::activity::LinkActivity;
use super::caller;
use super::transport::{TransportChild, TransportPipes};
use crate::base::error::{Error, ErrorKind, Result};

const STOP_POLL: Duration = Duration::from_millis(50);
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Starts the command, and runs `log_in` on it. Any prompt must come before `log_in` returns.
pub(super) async fn attend<T, F: Future<Output = Result<T>>>(
    command: &Command,
    activity: &LinkActivity,
    log_in: impl Fn(TransportChild, TransportPipes) -> F,
) -> Result<T> {
    let attempts = async {
        // A host that has prompted before goes straight to the foreground.
        if !activity.needs_terminal() {
            let (child, pipes) = TransportChild::start(in_background(command))?;
            let pid = child.pid();
            tokio::select! {
                done = log_in(child, pipes) => return done,
                () = until_stopped(pid) => activity.note_prompt(),
            }
        }
        // Waiting for the user must not make a host pool give up on this host as silent.
        let _busy = activity.busy();
        let _turn = TURN.lock().await;
        let _settings = SavedTerminal::save()?;
        let (child, pipes) = TransportChild::start(in_foreground(command))?;
        log_in(child, pipes).await
    };
    // If the process exits during a prompt, this cancels the login first, so that the terminal's settings are restored.
    caller::ExitWatch::new().run(Box::pin(attempts)).await
}

fn in_background(command: &Command) -> Command {
    let mut job = Command::new(command.as_std().get_program());
    job.args(command.as_std().get_args()).process_group(0);
    job
}

/// Ctrl-C must not end the transport, because the caller still needs it to clean up.
fn in_foreground(command: &Command) -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", "trap '' INT; exec \"$@\"", "sh"]);
    shell.arg(command.as_std().get_program()).args(command.as_std().get_args());
    shell
}

/// The kernel stops the whole process group, so this also notices a prompt by a grandchild.
async fn until_stopped(child: Option<Pid>) {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let is_stopped =
        |pid| matches!(waitid(WaitId::Pid(pid), options), Ok(Some(status)) if status.stopped());
    while !child.is_some_and(is_stopped) {
        tokio::time::sleep(STOP_POLL).await;
    }
}

/// Restores the terminal's settings, in case a login is killed while echo is off.
struct SavedTerminal {
    tty: File,
    settings: Termios,
}

impl SavedTerminal {
    fn save() -> Result<Self> {
        let tty = File::open("/dev/tty")
            .ok()
            .filter(|tty| tcgetpgrp(tty).is_ok_and(|group| group == getpgrp()));
        let Some(tty) = tty else {
            let message =
                "the login needs interactive input, but this process is running in the background";
            let hint =
                "log in once by hand, and use ssh-agent, ControlPersist or cached credentials";
            return Err(Error::new(ErrorKind::HostUnreachable, message).hint(hint));
        };
        let settings = tcgetattr(&tty).map_err(std::io::Error::from)?;
        Ok(Self { tty, settings })
    }
}

impl Drop for SavedTerminal {
    fn drop(&mut self) {
        // This only fails if the terminal is gone.
        let _ = tcsetattr(&self.tty, OptionalActions::Now, &self.settings);
    }
}
