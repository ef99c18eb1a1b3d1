//! Answers the nested `fleetbox` calls of a host command.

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

/// A fault plan is the longest request.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// What the calls of one command share.
pub(super) struct ServedTest {
    pub cluster: Cluster,
    /// Only a setup has one.
    pub reads: Option<CommandReads>,
    pub parts: Option<PartSender>,
    /// How many calls have used the VMs.
    pub contact_count: AtomicU64,
    /// The error of the first call that was refused.
    pub refusal: OnceLock<String>,
    /// Each open connection has a receiver.
    pub connections: watch::Sender<()>,
}

impl ServedTest {
    /// Does nothing outside of a setup.
    pub(super) fn with_reads(&self, record: impl FnOnce(&CommandReads)) {
        if let Some(reads) = &self.reads {
            record(reads);
        }
    }
}

/// Serves calls until it is dropped. It returns only if the socket fails.
pub(super) async fn serve(listener: &UnixListener, test: &Arc<ServedTest>) -> io::Error {
    let mut calls = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => drop(calls.spawn(handle_connection(BufReader::new(stream), test.clone()))),
                Err(error) => return error,
            },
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
    // This returns when the caller has closed its end.
    drop(stream.read_u8().await);
}

async fn handle_request(stream: &mut BufReader<UnixStream>, test: &ServedTest) -> Result<Value> {
    let request: NestedRequest = read_line(stream).await?;
    let cluster = &test.cluster;
    let vm = request.vm.map_or_else(|| Ok(cluster[0].clone()), |name| cluster.vm(&name))?;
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
            test.contact_count.fetch_add(1, Ordering::Relaxed);
            let row = CallRow::begin(&vm, &text, is_work);
            let output = read_line(stream).await.ok();
            if let Some(row) = row {
                row.end(output);
            }
            Ok(Value::Null)
        }
        NestedAction::Change(change) => change.apply(&vm).await.map(|()| Value::Null),
        NestedAction::Forward { port, listen } => Ok(json!(vm.forward_at(port, listen).await?)),
        NestedAction::Health { allowed } => Ok(json!(HealthProblem::all_of(&vm, &allowed).await?)),
        NestedAction::RunPlan { plan } => {
            let plan = plan.parse()?;
            tokio::select! {
                done = crate::plan_progress::run_plan(cluster, &plan) => done.map(|()| Value::Null),
                // The caller is gone. Dropping the plan heals its faults.
                _ = stream.read_u8() => Ok(Value::Null),
            }
        }
    }
}

async fn read_line<T: DeserializeOwned>(stream: &mut BufReader<UnixStream>) -> io::Result<T> {
    let mut line = String::new();
    stream.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}
