//! Answers the nested `fleetbox` calls of a host command.

use std::io;

use fleetbox::__private::CallRow;
use fleetbox::{Cluster, Result};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use super::protocol::{HealthProblem, NestedAction, NestedRequest};

/// A fault plan is the longest request.
const LINE_BYTES_MAX: u64 = 16 << 20;

/// Serves calls until it is dropped. It returns only if the socket fails.
pub(super) async fn serve(listener: &UnixListener, cluster: &Cluster) -> io::Error {
    let mut calls = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => drop(calls.spawn(answer(BufReader::new(stream), cluster.clone()))),
                Err(error) => return error,
            },
            Some(_) = calls.join_next() => {}
        }
    }
}

async fn answer(mut stream: BufReader<UnixStream>, cluster: Cluster) {
    let reply = Box::pin(carry_out(&mut stream, &cluster)).await;
    // This fails if the caller was killed, and then nobody needs the reply.
    drop(stream.write_all(json!(reply).to_string().as_bytes()).await);
}

async fn carry_out(stream: &mut BufReader<UnixStream>, cluster: &Cluster) -> Result<Value> {
    let request: NestedRequest = read_line(stream).await?;
    let vm = cluster.vm(&request.vm)?;
    match request.action {
        NestedAction::Record { text } => {
            let row = CallRow::begin(&vm, &text);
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
