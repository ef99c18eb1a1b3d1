//! What changes for a `fleetbox` call inside a test: labels name VMs, and the call appears in the test's timeline.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fleetbox::__private::{CallOutput, InputExtent, InputPath, SetupRead, label_of, new_error};
use fleetbox::{ErrorKind, Result, Vm};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::protocol::{NestedAction, NestedRequest, PowerChange, SOCKET};
use super::variables;

/// The timeline keeps no more than this of each stream.
const TAIL_BYTES: usize = 16 << 10;
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// This call's row in the timeline, from when it first names a VM of the test.
static RECORDED_CALL: Mutex<Option<RecordedCall>> = Mutex::new(None);

struct RecordedCall {
    connection: UnixStream,
    output: CallOutput,
}

fn recorded_call() -> MutexGuard<'static, Option<RecordedCall>> {
    RECORDED_CALL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The unique name of the test's VM that has this label, name or Compose service name.
fn test_vm_name(wanted: &str) -> Option<String> {
    let labels = std::env::var(variables::VMS).ok()?;
    labels.split(' ').find_map(|label| {
        let name = std::env::var(variables::of_vm(label, "NAME")).ok()?;
        (label == label_of(wanted) || name == wanted).then_some(name)
    })
}

pub(crate) fn is_test_vm(name: &str) -> bool {
    test_vm_name(name).is_some()
}

/// Replaces a label with its VM's name, and a forked cluster with its fork. Any other name is returned as it is.
pub(crate) fn resolve(given: &str) -> String {
    resolve_for(given, false)
}

/// `is_work` says that this call is a command or copy.
pub(crate) fn resolve_for(given: &str, is_work: bool) -> String {
    let name = test_vm_name(given);
    // Otherwise the workload of a search could reach the original cluster, which has no faults.
    let is_original = !given.is_empty()
        && std::env::var(variables::ORIGINAL).is_ok_and(|original| original == given);
    let cluster =
        std::env::var(variables::CLUSTER).ok().filter(|cluster| is_original || cluster == given);
    if (name.is_some() || cluster.is_some())
        && let Err(error) = begin_recording(name.as_deref(), is_work)
    {
        log::info!("cannot add this call to the test's timeline: {error}");
    }
    name.or(cluster).unwrap_or_else(|| given.to_owned())
}

/// If this call is part of a setup, makes the setup depend on a path that the call is about to send to a guest.
pub(crate) fn record_input(path: &Path) -> Result<()> {
    let Some(socket) = std::env::var_os(variables::SETUP_SOCKET) else { return Ok(()) };
    let input = InputPath {
        path: std::path::absolute(Path::new(".").join(path))?,
        extent: InputExtent::Copy,
    };
    send_action(socket.as_ref(), NestedAction::Read(SetupRead::Path(input))).map_err(|error| {
        let message = format!("cannot record {} as an input of the setup: {error}", path.display());
        new_error(
            ErrorKind::ConnectionLost,
            message,
            Some("make this call before the setup's command exits"),
        )
    })
}

/// If this call is part of a setup, tells it that the call writes this host file.
pub(crate) fn record_output(path: &Path) {
    if let Ok(path) = std::path::absolute(path) {
        report_to_setup(SetupRead::Written(InputPath { path, extent: InputExtent::Content }));
    }
}

/// If this call is part of a setup, keeps strict tests from using its snapshot.
pub(crate) fn record_warning() {
    report_to_setup(SetupRead::Strictness);
}

fn report_to_setup(read: SetupRead) {
    if let Some(socket) = std::env::var_os(variables::SETUP_SOCKET)
        && let Err(error) = send_action(socket.as_ref(), NestedAction::Read(read))
    {
        log::info!("cannot reach the setup: {error}");
    }
}

/// Lets the test know that this call was refused. A script may take its exit code for a guest's, as in `! fleetbox exec`.
pub(crate) fn record_refusal(message: String) {
    if std::env::var_os(variables::TEST_DIR).is_some()
        && let Err(error) = send_action(&socket_path(), NestedAction::Refused(message))
    {
        log::info!("cannot report this error to the test: {error}");
    }
}

/// Returns once the server has handled the action.
fn send_action(socket: &Path, action: NestedAction) -> io::Result<()> {
    let mut connection = UnixStream::connect(socket)?;
    connection.write_all(request_line(None, action).as_bytes())?;
    connection.read_to_end(&mut Vec::new()).map(drop)
}

/// [`Vm::find`] for a name or a label.
pub(crate) fn find_vm(name: &str) -> Result<Vm> {
    Vm::find(&resolve(name))
}

/// Makes the change, or has the test make it if the VM belongs to one.
pub(crate) async fn change_power(vm: Vm, change: PowerChange) -> Result<()> {
    if is_test_vm(vm.name()) {
        ask(&vm, NestedAction::Change(change)).await
    } else {
        Box::pin(change.apply(&vm)).await
    }
}

pub(crate) async fn ask<T: DeserializeOwned>(vm: &Vm, action: NestedAction) -> Result<T> {
    let exchange = async {
        let mut connection = tokio::net::UnixStream::connect(socket_path()).await?;
        connection.write_all(request_line(Some(vm.name()), action).as_bytes()).await?;
        let mut reply = Vec::new();
        connection.read_to_end(&mut reply).await?;
        io::Result::Ok(serde_json::from_slice(&reply)?)
    };
    exchange.await.map_err(|error| {
        let message = format!("cannot reach the test that owns {}: {error}", vm.label());
        let hint = "make this call before the test's command exits";
        new_error(ErrorKind::ConnectionLost, message, Some(hint))
    })?
}

fn socket_path() -> PathBuf {
    PathBuf::from(std::env::var_os(variables::TEST_DIR).unwrap_or_default()).join(SOCKET)
}

fn request_line(vm: Option<&str>, action: NestedAction) -> String {
    format!("{}\n", json!(NestedRequest { vm: vm.map(str::to_owned), action }))
}

fn begin_recording(vm: Option<&str>, is_work: bool) -> io::Result<()> {
    let mut call = recorded_call();
    if call.is_none() {
        let mut connection = UnixStream::connect(socket_path())?;
        connection.set_read_timeout(Some(RECORD_TIMEOUT))?;
        connection.set_write_timeout(Some(RECORD_TIMEOUT))?;
        let text = format!("{:.4000}", crate::render::own_command_line());
        connection
            .write_all(request_line(vm, NestedAction::Record { text, is_work }).as_bytes())?;
        *call = Some(RecordedCall { connection, output: CallOutput::default() });
    }
    Ok(())
}

pub(crate) fn record_stdout(bytes: &[u8]) {
    if let Some(call) = recorded_call().as_mut() {
        keep_tail(&mut call.output.stdout, bytes);
    }
}

pub(crate) fn record_stderr(bytes: &[u8]) {
    if let Some(call) = recorded_call().as_mut() {
        keep_tail(&mut call.output.stderr, bytes);
    }
}

fn keep_tail(tail: &mut Vec<u8>, bytes: &[u8]) {
    tail.extend_from_slice(bytes);
    tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
}

/// Completes this call's row, if it has one.
pub(crate) fn record_exit(code: u8) {
    let Some(RecordedCall { mut connection, output }) = recorded_call().take() else { return };
    let line = format!("{}\n", json!(CallOutput { code, ..output }));
    // Waiting for the reply keeps the test from ending before the row is complete.
    let sent = connection
        .write_all(line.as_bytes())
        .and_then(|()| connection.read_to_end(&mut Vec::new()));
    if let Err(error) = sent {
        log::info!("cannot complete this call in the test's timeline: {error}");
    }
    // The connection closes with this process, which tells the test that the exit handlers have run.
    std::mem::forget(connection);
}
