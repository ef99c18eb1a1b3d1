//! Owns the child process whose two pipes reach an engine.

use std::process::Stdio;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Join};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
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
/// How long a child has for its last words after its input has ended.
const STDERR_WAIT: Duration = Duration::from_secs(2);

pub(super) type TransportPipes = Join<ChildStdout, ChildStdin>;

pub(super) struct TransportChild {
    child: Child,
    stderr: Arc<Mutex<Vec<u8>>>,
    stderr_reader: JoinHandle<()>,
    /// Until then, dropping the child kills it with its process group.
    is_established: bool,
}

impl TransportChild {
    pub(super) fn start(mut command: Command) -> Result<(Self, TransportPipes)> {
        command.env_remove(env::HOST);
        let spawned =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let program = command.as_std().get_program().display();
        let mut child = spawned.map_err(|e| {
            Error::new(ErrorKind::HostUnreachable, format!("cannot run {program}"))
                .hint("install it, and put it on PATH")
                .source(e)
        })?;
        let (Some(input), Some(output), Some(mut errors)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            unreachable!("all three are pipes")
        };
        let stderr = Arc::<Mutex<Vec<u8>>>::default();
        let tail = stderr.clone();
        let mut piece = vec![0; STDERR_BYTES_MAX];
        let stderr_reader = tokio::spawn(async move {
            while let Ok(count @ 1..) = errors.read(&mut piece).await {
                let mut tail = unpoisoned(&tail);
                tail.extend(&piece[..count]);
                let excess = tail.len().saturating_sub(STDERR_BYTES_MAX);
                tail.drain(..excess);
            }
        });
        Ok((
            Self { child, stderr, stderr_reader, is_established: false },
            tokio::io::join(output, input),
        ))
    }

    pub(super) fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }

    /// From now on the child ends by itself when its input does: it still has the farewell to deliver.
    pub(super) fn mark_established(&mut self) {
        self.is_established = true;
    }

    fn kill(&mut self) {
        // The group of an established `exec:` line may contain the engine, which must survive for the caller to resume.
        if !self.is_established
            && let Some(pid) = self.pid()
        {
            // A child in the foreground leads no group.
            let _ = kill_process_group(pid, Signal::KILL);
        }
        drop(self.child.start_kill());
    }

    /// Ends the child, whose pipes were dropped, and adds the end of its standard error to the error.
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

/// Runs a program to its end, and returns its output. The message of an error is the program's standard error.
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
    let ran = async {
        drop(tokio::join!(
            async move { stdin.write_all(input).await },
            stdout.read_to_end(&mut output)
        ));
        child.child.wait().await
    };
    let why = match tokio::time::timeout(limit, ran).await {
        Ok(Ok(status)) if status.success() => return Ok(output),
        Ok(_) => "it failed without a message".to_owned(),
        Err(_) => format!("no response within {limit:?}"),
    };
    let error = child.explain(Error::new(ErrorKind::HostUnreachable, why)).await;
    Err(match error.detail_text() {
        Some(stderr) => Error::new(error.kind(), stderr),
        None => error,
    })
}

/// The thread of all links. No caller's code runs there, so any caller may block on an answer.
pub(super) fn runtime() -> &'static Handle {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    RUNTIME.get_or_init(|| background::start("fleetbox-link"))
}

/// Runs work on that thread: the caller's may have no runtime, or one that ends. Dropping the future cancels the work.
pub(in crate::engine) async fn on_link<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    // Unlike a `JoinHandle`, a set aborts its task when it is dropped.
    let mut task = TaskSet::new();
    task.spawn_on(runtime(), work);
    task.join_all().await.remove(0)
}
