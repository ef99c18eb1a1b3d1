//! Owns the child process whose two pipes reach an engine.

use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, Join};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;

const SAID_BYTES_MAX: usize = 4096;
/// How long a child has for its last words after its input has ended.
const END: Duration = Duration::from_secs(2);

pub(super) struct TransportChild {
    child: Child,
    said: Arc<Mutex<Vec<u8>>>,
    hearing: JoinHandle<()>,
}

impl TransportChild {
    pub(super) fn start(mut command: Command) -> Result<(Self, Join<ChildStdout, ChildStdin>)> {
        // Ctrl-C must not end the stream, over which the caller then cleans up.
        command.env_remove(env::HOST).process_group(0);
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
