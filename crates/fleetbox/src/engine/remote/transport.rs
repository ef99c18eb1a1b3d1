//! Runs the child processes that reach a remote host, such as ssh and kubectl.
//!
//! A *transport* is such a child whose standard input and output lead to an engine. The end of its standard error is
//! kept, because that is where it explains a failed login or a lost connection. [`run`] handles one-off commands in the
//! same way. The child handles the login and the encryption, so a user's build needs no client library for any
//! transport.
//!
//! A *session* is here one caller's conversation with a remote engine. It outlives a lost transport: the engine waits
//! for a while, and the caller resumes the session over a new one.
//!
//! This file also provides the *link thread*, on which all connections to remote hosts run.

use std::process::Stdio;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Join};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::activity::LinkActivity;
use super::terminal;
use crate::base::erased::task::TaskSet;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::{background, env};

const OUTPUT_BYTES_MAX: u64 = 16 << 20;
const STDERR_BYTES_MAX: usize = 4096;
/// How long a child may take to finish its error output after its input has been closed.
const STDERR_WAIT: Duration = Duration::from_secs(2);

pub(super) type TransportPipes = Join<ChildStdout, ChildStdin>;

/// A running child, without its standard input and output.
pub(super) struct TransportChild {
    child: Child,
    /// The last [`STDERR_BYTES_MAX`] bytes of its standard error.
    stderr: Arc<Mutex<Vec<u8>>>,
    stderr_reader: JoinHandle<()>,
    /// Whether an engine has answered. Until then, dropping the child kills its whole process group.
    is_established: bool,
}

impl TransportChild {
    /// Spawns the command. `terminal::attend` has given it a process group of its own, unless it has to prompt the
    /// user.
    pub(super) fn start(mut command: Command) -> Result<(Self, TransportPipes)> {
        // With an `exec:` address, which names a shell command to run, the engine may inherit this environment. Its VMs
        // are local to it, so it must not inherit the remote host's address.
        command.env_remove(env::HOST);
        let spawned =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let program = command.as_std().get_program().display();
        let mut child = spawned.map_err(|e| {
            Error::new(ErrorKind::HostUnreachable, format!("cannot run {program}"))
                .hint("install it, and put it on PATH")
                .source(e)
        })?;
        let stdin = child.stdin.take().expect("standard input is a pipe");
        let stdout = child.stdout.take().expect("standard output is a pipe");
        let stderr_pipe = child.stderr.take().expect("standard error is a pipe");

        let stderr = Arc::<Mutex<Vec<u8>>>::default();
        let stderr_reader = tokio::spawn(keep_tail(stderr_pipe, stderr.clone()));
        let child = Self { child, stderr, stderr_reader, is_established: false };
        Ok((child, tokio::io::join(stdout, stdin)))
    }

    pub(super) fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }

    /// From now on, dropping the child does not kill it, because it may still have to deliver the caller's last
    /// message, which ends the session. It exits by itself when its input ends.
    pub(super) fn mark_established(&mut self) {
        self.is_established = true;
    }

    /// Kills the child. Until an engine has answered, there is no session to preserve, so this also kills the rest of
    /// the child's process group, such as a shell's commands.
    fn kill(&mut self) {
        // Afterwards the engine should survive, so that the caller can resume its session. Behind ssh or kubectl it is
        // out of reach anyway. But with an `exec:` address the child is a shell, and the engine may be in its process
        // group, so the group is spared. If the shell has replaced itself with the engine, the engine is the child: it
        // is killed too, and the session cannot be resumed.
        if !self.is_established
            && let Some(pid) = self.pid()
        {
            // This fails for a child in the foreground (see `terminal`), which has no group of its own.
            let _ = kill_process_group(pid, Signal::KILL);
        }
        drop(self.child.start_kill());
    }

    /// Ends a failed transport: waits briefly for the child's standard error, kills the child, and adds the end of that
    /// output to `error`. Drop the pipes first, so that the child can exit by itself.
    pub(super) async fn explain(mut self, error: Error) -> Error {
        drop(tokio::time::timeout(STDERR_WAIT, &mut self.stderr_reader).await);
        self.stderr_reader.abort();
        self.kill();
        match String::from_utf8_lossy(&unpoisoned(&self.stderr)).trim() {
            "" => error,
            stderr => error.detail(stderr.replace("\r\n", "\n")),
        }
    }
}

impl Drop for TransportChild {
    fn drop(&mut self) {
        if !self.is_established {
            self.kill();
        }
    }
}

/// Reads the pipe to its end, and keeps only the most recent bytes in `tail`.
async fn keep_tail(mut pipe: ChildStderr, tail: Arc<Mutex<Vec<u8>>>) {
    let mut buffer = vec![0; STDERR_BYTES_MAX];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        let mut tail = unpoisoned(&tail);
        tail.extend(&buffer[..count]);
        let excess = tail.len().saturating_sub(STDERR_BYTES_MAX);
        tail.drain(..excess);
    }
}

/// Runs a one-off command with this input, and returns its output. If it fails, its standard error is the error's
/// message.
///
/// `terminal::attend` starts the command in the background. If it prompts, for example for a passphrase, it is started
/// again in the foreground, one command at a time. `activity` remembers that this host prompts, and keeps a host pool
/// from taking the wait for the user as a silent host.
pub(super) async fn run(
    command: &Command,
    activity: &LinkActivity,
    input: &[u8],
    limit: Duration,
) -> Result<Vec<u8>> {
    terminal::attend(command, activity, |child, pipes| {
        run_to_completion(child, pipes, input, limit)
    })
    .await
}

async fn run_to_completion(
    mut child: TransportChild,
    pipes: TransportPipes,
    input: &[u8],
    limit: Duration,
) -> Result<Vec<u8>> {
    let (stdout, mut stdin) = pipes.into_inner();
    let mut stdout = stdout.take(OUTPUT_BYTES_MAX);
    let mut output = Vec::new();
    let communicate = async {
        // Write and read at the same time, so that neither pipe fills up. `stdin` is moved, so it is closed as soon as
        // the input has been written. Errors are ignored, because the exit status decides.
        let write_input = async move { stdin.write_all(input).await };
        drop(tokio::join!(write_input, stdout.read_to_end(&mut output)));
        child.child.wait().await
    };
    let fallback_message = match tokio::time::timeout(limit, communicate).await {
        Ok(Ok(status)) if status.success() => return Ok(output),
        Ok(_) => "it failed without a message".to_owned(),
        Err(_) => format!("no response within {limit:?}"),
    };

    let error = child.explain(Error::new(ErrorKind::HostUnreachable, fallback_message)).await;
    Err(match error.detail_text() {
        Some(stderr) => Error::new(error.kind(), stderr),
        None => error,
    })
}

/// The runtime of the link thread. No user code runs there, so any other thread can block on an answer without a
/// deadlock.
pub(super) fn runtime() -> &'static Handle {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    RUNTIME.get_or_init(|| background::start("fleetbox-link"))
}

/// Runs `work` on the link thread, because the calling thread may have no runtime, or a short-lived one. Dropping the
/// future cancels the work.
pub(in crate::engine) async fn on_link<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    // Unlike a `JoinHandle`, a set aborts its task when it is dropped.
    let mut task = TaskSet::new();
    task.spawn_on(runtime(), work);
    task.join_all().await.remove(0)
}
