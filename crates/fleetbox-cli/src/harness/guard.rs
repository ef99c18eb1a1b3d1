//! The *guard*: a small process that cleans up after a test's command, even if `fleetbox` itself is killed.
//!
//! The guard leads a new process group, which the command joins. It then waits on its standard input, a pipe from
//! `fleetbox`. A byte there means that the command has finished, and the end of the pipe means that `fleetbox` has
//! given up or died. Either way, the guard removes the test directory and kills the whole group, itself included.
//!
//! Only a terminal's foreground process group may read from it. So if `fleetbox` runs in the foreground, the new group
//! *borrows* the terminal, and the guard passes on Ctrl-C and gives the terminal back at the end.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{
    Pid, Signal, getpgid, getpgrp, getpid, getppid, kill_current_process_group, kill_process_group,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};

/// How long a command that is still running gets between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);

/// The parent's handle to a guard. Dropping it closes the pipe, so the guard ends the group after the grace period. The
/// drop does not wait for that.
pub(super) struct GroupGuard {
    process: Child,
    pub group: Pid,
}

impl GroupGuard {
    /// Starts a guard that removes `directory` at the end.
    pub(super) async fn start(directory: &Path) -> io::Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("guard").arg(directory).process_group(0);
        // If a remote host is configured, a `fleetbox` process starts a watchdog thread that exits on SIGINT and
        // SIGTERM. The guard must survive those.
        command.env_remove(fleetbox::__private::HOST);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;

        // The guard writes one byte once its signal handlers are installed.
        process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.read_u8().await?;

        let group = process.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let group = group.ok_or(io::ErrorKind::NotFound)?;
        let is_in_foreground =
            tcgetpgrp(io::stdin()).is_ok_and(|foreground| foreground == getpgrp());
        if is_in_foreground {
            tcsetpgrp(io::stdin(), group)?;
        }
        Ok(Self { process, group })
    }

    /// Tells the guard that the command has finished, and waits until it has killed whatever was left behind.
    pub(super) async fn finish(mut self) -> io::Result<()> {
        if let Some(mut stdin) = self.process.stdin.take() {
            // This fails if the command has killed its own group.
            drop(stdin.write_u8(0).await);
        }
        self.process.wait().await.map(drop)
    }
}

/// The guard process itself, which is the hidden command `fleetbox guard`.
pub(crate) async fn run(directory: &Path) -> io::Result<()> {
    // This ends by removing a directory and killing its process group, so it must not run by accident. A real guard
    // leads its own group, and a real test directory contains the test's socket.
    let is_group_leader = getpgrp() == getpid();
    if !is_group_leader || !directory.join(super::protocol::SOCKET).exists() {
        return Err(io::Error::other("only `fleetbox test` starts this command"));
    }

    // The parent's group is only needed to give the terminal back, and asking for it is not always safe. If that group
    // was created outside this PID namespace, its ID here is 0, which rustix cannot return. But in that case
    // `tcgetpgrp` fails for the same reason, and the terminal is never borrowed.
    let may_borrow = File::open("/dev/tty").is_ok_and(|terminal| tcgetpgrp(terminal).is_ok());
    let parent_group = if may_borrow { getpgid(getppid())? } else { getpgrp() };

    // Signals for the command go to its whole group, so the guard receives them too and must survive them.
    let listen = |which: Signal| signal(SignalKind::from_raw(which.as_raw()));
    let mut interrupt = listen(Signal::INT)?;
    let mut suspend = listen(Signal::TSTP)?;
    for ignored in [Signal::TERM, Signal::HUP, Signal::QUIT, Signal::TTIN, Signal::TTOU] {
        // tokio never uninstalls a handler, so the signal stays harmless after the listener is dropped.
        drop(listen(ignored)?);
    }
    // Tell the parent that the guard is ready. If the parent is already dead, the cleanup below must still happen.
    drop(io::stdout().write_all(b"\n"));

    let mut stdin = tokio::io::stdin();
    let has_finished = loop {
        tokio::select! {
            byte = stdin.read_u8() => break byte.is_ok(),
            // Ctrl-C only reaches the group that has the terminal, so pass it on to the parent's group.
            _ = interrupt.recv() => if borrowed_terminal().is_some() {
                _ = kill_process_group(parent_group, Signal::INT);
            },
            // Ctrl-Z would stop this group, but the user's shell would not notice, and the terminal would hang.
            _ = suspend.recv() => kill_current_process_group(Signal::CONT)?,
        }
    };

    // Each of these steps is worth trying even if the one before has failed.
    if let Some(terminal) = borrowed_terminal() {
        _ = tcsetpgrp(terminal, parent_group);
    }
    // A command that is still running gets time to clean up. After a finished one, only its leftovers remain.
    if !has_finished {
        _ = kill_current_process_group(Signal::TERM);
        tokio::time::sleep(GRACE).await;
    }
    drop(std::fs::remove_dir_all(directory));
    Ok(kill_current_process_group(Signal::KILL)?)
}

/// The controlling terminal, if the guard's group is its foreground group.
fn borrowed_terminal() -> Option<File> {
    File::open("/dev/tty").ok().filter(|terminal| tcgetpgrp(terminal) == Ok(getpgrp()))
}
