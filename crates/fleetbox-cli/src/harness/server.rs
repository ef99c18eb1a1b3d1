//! The server in the `fleetbox test` process. While the test's command runs, it answers the requests of *nested calls*:
//! `fleetbox` commands that run inside the test.
//!
//! Each connection carries one request (see `protocol`) and gets its own task, so calls can run in parallel.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use fleetbox::__private::{CallRow, PartSender, new_error};
use fleetbox::{Cluster, ErrorKind, Result};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::protocol::{HealthProblem, NestedAction, NestedRequest};
use super::reads::CommandReads;

/// The limit for one request. The longest ones contain a fault plan.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// The state that all requests of one command share.
pub(super) struct ServedTest {
    pub cluster: Cluster,
    /// Records what the command reads. `None` unless the command is a *setup*, which prepares the VMs, and whose result
    /// is cached until something that it reads changes.
    pub reads: Option<CommandReads>,
    /// Passes on the requests of a test framework that runs several tests on these VMs. Only set for the pytest plugin.
    pub parts: Option<PartSender>,
    /// How many calls have used the VMs. A command that never does has probably tested nothing.
    pub contact_count: AtomicU64,
    /// The error message of the first call that fleetbox has refused.
    pub refusal: OnceLock<String>,
    /// Each open connection holds a receiver, so `closed` on this waits until all of them have ended.
    pub connections: watch::Sender<()>,
}

impl ServedTest {
    /// Calls `record` if the command is a setup, and does nothing otherwise.
    pub(super) fn with_reads(&self, record: impl FnOnce(&CommandReads)) {
        if let Some(reads) = &self.reads {
            record(reads);
        }
    }
}

/// Serves requests until the future is dropped, which also cancels those in progress. Only returns if the socket fails.
pub(super) async fn serve(listener: &UnixListener, test: &Arc<ServedTest>) -> io::Error {
    let mut calls = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    calls.spawn(handle_connection(BufReader::new(stream), test.clone()));
                }
                Err(error) => return error,
            },
            // This frees the tasks that have finished.
            Some(_) = calls.join_next() => {}
        }
    }
}

async fn handle_connection(mut stream: BufReader<UnixStream>, test: Arc<ServedTest>) {
    let _open = test.connections.subscribe();
    let reply = Box::pin(handle_request(&mut stream, &test)).await;
    // This fails if the caller was killed, and then nobody needs the reply.
    drop(stream.write_all(json!(reply).to_string().as_bytes()).await);
    drop(stream.shutdown().await);
    // Wait until the caller has closed its end. A call with a row in the timeline only does so by exiting, so the open
    // connections show which calls are still running.
    drop(stream.read_u8().await);
}

async fn handle_request(stream: &mut BufReader<UnixStream>, test: &ServedTest) -> Result<Value> {
    let request: NestedRequest = read_line(stream).await?;
    let cluster = &test.cluster;
    let vm = match &request.vm {
        Some(name) => cluster.vm(name)?,
        // The request is about the whole test. If it gets a row in the timeline, that row goes to the first VM.
        None => cluster[0].clone(),
    };

    match request.action {
        NestedAction::Read(read) => {
            test.with_reads(|reads| reads.add(read));
            Ok(Value::Null)
        }
        NestedAction::Run { command, directory } => {
            let command = String::from_utf8_lossy(&command);
            test.with_reads(|reads| {
                reads.add_command(&command, OsStr::from_bytes(&directory).as_ref());
            });
            Ok(Value::Null)
        }
        NestedAction::Tracking { script } => {
            test.with_reads(|reads| reads.note_tracker(OsStr::from_bytes(&script).as_ref()));
            Ok(Value::Null)
        }
        NestedAction::Refused(message) => {
            test.refusal.get_or_init(|| message);
            Ok(Value::Null)
        }
        NestedAction::Part(request) => {
            // A *part* is one of the pytest tests that share these VMs. A setup has no `parts`, and the only such
            // request that it can make is for a temporary snapshot.
            let Some(parts) = &test.parts else {
                let message = "a setup cannot take a temporary snapshot".to_owned();
                return Err(new_error(
                    ErrorKind::Unsupported,
                    message,
                    Some("give the snapshot a name"),
                ));
            };
            parts.ask(request).await
        }
        NestedAction::CountContacts => Ok(json!(test.contact_count.load(Ordering::Relaxed))),
        NestedAction::Blackout(names) => cluster.blackout(names).await.map(|()| Value::Null),
        NestedAction::CutAtFlush(cut) => cut.apply(cluster).await.map(|()| Value::Null),
        NestedAction::Record { text, is_work } => {
            // Every call that names one of the test's VMs sends exactly one `Record`, besides its other requests. So
            // only this request is counted.
            test.contact_count.fetch_add(1, Ordering::Relaxed);
            // The row shows the call in the test's timeline. It is `None` if the VM's commands are not being recorded.
            let row = CallRow::begin(&vm, &text, is_work);
            // The second line arrives when the call ends. There is none if the call is killed.
            let output = read_line(stream).await.ok();
            if let Some(row) = row {
                row.end(output);
            }
            Ok(Value::Null)
        }
        NestedAction::Change(change) => change.apply(&vm).await.map(|()| Value::Null),
        NestedAction::Forward { port, listen } => Ok(json!(vm.forward_at(port, listen).await?)),
        NestedAction::Health { allowed } => {
            Ok(json!(HealthProblem::find_all(&vm, &allowed).await?))
        }
        NestedAction::RunPlan { plan } => {
            let plan = plan.parse()?;
            tokio::select! {
                done = crate::plan_progress::run_plan(cluster, &plan) => done.map(|()| Value::Null),
                // The caller sends nothing more, so this read only ends if it has gone. Dropping the plan heals its
                // faults.
                _ = stream.read_u8() => Ok(Value::Null),
            }
        }
    }
}

/// Reads and parses one line of JSON.
async fn read_line<T: DeserializeOwned>(stream: &mut BufReader<UnixStream>) -> io::Result<T> {
    let mut line = String::new();
    stream.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
