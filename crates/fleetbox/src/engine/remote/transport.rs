//! Owns the child process whose two pipes reach an engine.

use std::process::Stdio;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Join};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::{background, env};

const SAID_BYTES_MAX: usize = 4096;
/// How long a child has for its last words after its input has ended.
const END: Duration = Duration::from_secs(2);

pub(super) type TransportPipes = Join<ChildStdout, ChildStdin>;

pub(super) struct TransportChild {
    child: Child,
    said: Arc<Mutex<Vec<u8>>>,
    hearing: JoinHandle<()>,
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
        let said = Arc::<Mutex<Vec<u8>>>::default();
        let (tail, mut piece) = (said.clone(), vec![0; SAID_BYTES_MAX]);
        let hearing = tokio::spawn(async move {
            while let Ok(count @ 1..) = errors.read(&mut piece).await {
                let mut tail = unpoisoned(&tail);
                tail.extend(&piece[..count]);
                let excess = tail.len().saturating_sub(SAID_BYTES_MAX);
                tail.drain(..excess);
            }
        });
        Ok((Self { child, said, hearing }, tokio::io::join(output, input)))
    }

    /// Ends the child, whose pipes were dropped, and adds the end of its standard error to the error.
    pub(super) async fn explain(mut self, error: Error) -> Error {
        drop(tokio::time::timeout(END, &mut self.hearing).await);
        self.hearing.abort();
        drop(self.child.kill().await);
        match String::from_utf8_lossy(&unpoisoned(&self.said)).trim() {
            "" => error,
            said => error.detail(said.replace("\r\n", "\n")),
        }
    }
}

/// Runs a program to its end, and returns its output.
pub(super) async fn run(command: Command, input: &[u8], limit: Duration) -> Result<Vec<u8>> {
    let (mut child, io) = TransportChild::start(command)?;
    let (from, mut to) = io.into_inner();
    let (mut from, mut output) = (from.take(16 << 20), Vec::new());
    let ran = async {
        drop(tokio::join!(async move { to.write_all(input).await }, from.read_to_end(&mut output)));
        child.child.wait().await
    };
    let why = match tokio::time::timeout(limit, ran).await {
        Ok(Ok(status)) if status.success() => return Ok(output),
        Ok(_) => "it has failed".to_owned(),
        Err(_) => format!("there is no answer within {limit:?}"),
    };
    let error = child.explain(Error::new(ErrorKind::HostUnreachable, why)).await;
    Err(error
        .detail_text()
        .and_then(|said| said.lines().last())
        .map(|said| Error::new(error.kind(), said))
        .unwrap_or(error))
}

/// The thread of all links. No caller's code runs there, so any caller may block on an answer.
pub(super) fn runtime() -> &'static Handle {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    RUNTIME.get_or_init(|| background::start("fleetbox-link"))
}

/// Runs work on that thread: the caller's may have no runtime, or one that ends.
pub(super) async fn on_link<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    runtime().spawn(work).await.map_err(std::io::Error::from)?
}
