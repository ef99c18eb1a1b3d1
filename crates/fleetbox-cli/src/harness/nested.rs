//! The client side of a *nested call*: a `fleetbox` command that runs inside the command of `fleetbox test`. Outside a
//! test, the functions here do nothing special.
//!
//! A nested call differs from an ordinary one in these ways:
//!
//! - It can name a VM by its label, such as `db`. The test's environment variables map labels to the real names.
//! - It appears in the test's timeline. Its row begins when it first names one of the test's VMs, and is completed with
//!   its output and exit code by [`record_exit`].
//! - It asks the test's process to make power changes, so that the guest's logs are read first.
//! - In a setup, it reports the host files that it reads and writes.
//!
//! A *setup* is a command that prepares a test's VMs. Its result is cached as a snapshot until one of its *inputs*, the
//! host files and variables that it reads, changes. The *timeline* is the list of commands and events on a failed
//! test's page.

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

/// How much of the end of each output stream the timeline keeps.
const TAIL_BYTES: usize = 16 << 10;
const COMMAND_LINE_CHARS_MAX: usize = 4000;
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// This call's row in the timeline. `None` until the call first names one of the test's VMs.
static RECORDED_CALL: Mutex<Option<RecordedCall>> = Mutex::new(None);

struct RecordedCall {
    /// Stays open for the second line of the request, which carries the output.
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

/// Replaces a label with its VM's name. In a fault search, also replaces the name of the original cluster with the name
/// of the fork under test. Any other name is returned as it is.
pub(crate) fn resolve(given: &str) -> String {
    resolve_for(given, false)
}

/// Like [`resolve`]. `is_work` says that this call runs a command in a guest, or copies files. A power cut during such
/// a call is immediate, instead of waiting for the guest's logs to be read. In that delay, the command could finish or
/// sync a write, and so hide its loss.
pub(crate) fn resolve_for(given: &str, is_work: bool) -> String {
    let vm_name = test_vm_name(given);
    let cluster_name = test_cluster_name(given);
    let belongs_to_test = vm_name.is_some() || cluster_name.is_some();
    if belongs_to_test && let Err(error) = begin_recording(vm_name.as_deref(), is_work) {
        log::info!("cannot add this call to the test's timeline: {error}");
    }
    vm_name.or(cluster_name).unwrap_or_else(|| given.to_owned())
}

/// The name of the test's cluster, if `given` refers to it.
fn test_cluster_name(given: &str) -> Option<String> {
    let cluster = std::env::var(variables::CLUSTER).ok()?;
    // A fault search runs on forks of a cluster. If its workload names the original cluster, that must mean the fork.
    // Otherwise the workload would reach VMs that have no faults, and always pass.
    let is_original = !given.is_empty()
        && std::env::var(variables::ORIGINAL).is_ok_and(|original| original == given);
    (is_original || cluster == given).then_some(cluster)
}

/// If this call is part of a setup, makes the setup depend on a path that the call is about to send to a guest.
///
/// Unlike the other reports, this fails if the test cannot be reached: with an input missing, an outdated snapshot
/// would be reused.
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

/// If this call is part of a setup, reports that the call writes this host file. A file that the setup has created then
/// does not count as one of its inputs.
pub(crate) fn record_output(path: &Path) {
    if let Ok(path) = std::path::absolute(path) {
        report_to_setup(SetupRead::Written(InputPath { path, extent: InputExtent::Content }));
    }
}

/// If this call is part of a setup, reports that it has printed a warning. That would be an error in strict mode, so
/// strict tests must not reuse the setup's snapshot.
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

/// Tells the test that fleetbox has refused this call. A script could mistake the exit code for that of a guest
/// command, so that `! fleetbox exec ...` would succeed without having run anything.
pub(crate) fn record_refusal(message: String) {
    if std::env::var_os(variables::TEST_DIR).is_some()
        && let Err(error) = send_action(&socket_path(), NestedAction::Refused(message))
    {
        log::info!("cannot report this error to the test: {error}");
    }
}

/// Sends an action whose reply is not needed. It still waits for that reply, so that, for example, an input is hashed
/// before this call reads it.
fn send_action(socket: &Path, action: NestedAction) -> io::Result<()> {
    let mut connection = UnixStream::connect(socket)?;
    connection.write_all(request_line(None, action).as_bytes())?;
    connection.read_to_end(&mut Vec::new()).map(drop)
}

/// [`Vm::find`] for a name or a label.
pub(crate) fn find_vm(name: &str) -> Result<Vm> {
    Vm::find(&resolve(name))
}

/// Makes a power change. If the VM belongs to a test, the test's process makes it, after saving the guest's logs.
pub(crate) async fn change_power(vm: Vm, change: PowerChange) -> Result<()> {
    if is_test_vm(vm.name()) {
        ask(&vm, NestedAction::Change(change)).await
    } else {
        Box::pin(change.apply(&vm)).await
    }
}

/// Has the test's process perform an action on one of its VMs, and returns the result.
pub(crate) async fn ask<T: DeserializeOwned>(vm: &Vm, action: NestedAction) -> Result<T> {
    let exchange = async {
        let mut connection = tokio::net::UnixStream::connect(socket_path()).await?;
        connection.write_all(request_line(Some(vm.name()), action).as_bytes()).await?;
        let mut reply = Vec::new();
        connection.read_to_end(&mut reply).await?;
        io::Result::Ok(serde_json::from_slice(&reply)?)
    };
    // The outer error is a failure of the connection. The reply is itself a `Result`, with the action's own error.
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

/// Begins this call's row in the timeline, unless it has one already.
fn begin_recording(vm: Option<&str>, is_work: bool) -> io::Result<()> {
    let mut call = recorded_call();
    if call.is_none() {
        let mut connection = UnixStream::connect(socket_path())?;
        connection.set_read_timeout(Some(RECORD_TIMEOUT))?;
        connection.set_write_timeout(Some(RECORD_TIMEOUT))?;
        let text = format!("{:.COMMAND_LINE_CHARS_MAX$}", crate::render::own_command_line());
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

/// Completes this call's row in the timeline, if it has one.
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
    // Leave the connection open until this process ends. The test then knows that the exit handlers have run too.
    std::mem::forget(connection);
}
