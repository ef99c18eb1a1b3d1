//! Restores a golden snapshot with plain QEMU, and runs a first command with OpenSSH. This is the peer of a warm start.
//!
//! It does less than fleetbox does, because the guest gets no new identity: it keeps the snapshot's name, keys and
//! clock.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use fleetbox::Vm;
use serde_json::{Value, json};

use super::bridge::Bridge;
use crate::bench::context::BenchContext;
use crate::bench::plain_vmm::{PlainVm, VmmProcess};
use crate::failure::{Failure, Outcome};
use crate::fs;

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) struct PlainRestore {
    vm: PlainVm,
    /// The snapshot's migration stream. It has the state of the devices, while the memory is in a file of its own.
    device_state: PathBuf,
    bridge: Bridge,
}

impl PlainRestore {
    /// Takes the arguments and files from a running VM that fleetbox has restored from a golden snapshot.
    pub(super) fn copy_from(context: &BenchContext, model: &Vm) -> Outcome<Self> {
        let bridge = Bridge::create()?;
        let vmm_log = model.console_path().with_file_name("vmm.log");
        let model_dir = vmm_log.parent().unwrap_or(Path::new("/")).display().to_string();
        let snapshot_dir = find_snapshot_dir(&vmm_log)?;

        let mut vm = PlainVm::copy_from(context, model, &bridge.tap)?;
        vm.arguments.retain(|argument| !is_restore_or_sandbox_argument(argument));
        // The model's links to the snapshot's disk layers are deleted with the model, so use the originals.
        for argument in &mut vm.arguments {
            if argument.contains("node-name=layer") {
                *argument = argument.replace(&model_dir, &snapshot_dir.display().to_string());
            }
        }
        // The model got a new host key from fleetbox, but this guest keeps the snapshot's.
        vm.expect_host_key(&read_host_key(&snapshot_dir)?)?;

        Ok(Self { vm, device_state: snapshot_dir.join("device"), bridge })
    }

    /// Restores the VM, and returns the time until the output of its first command. QEMU is killed afterwards.
    pub(super) fn time_start(&self, context: &BenchContext, image: &Path) -> Outcome<Duration> {
        let mut qemu = self.vm.command(image)?;
        qemu.args(["-qmp", "stdio", "-incoming", "defer"]);
        qemu.stdin(Stdio::piped()).stdout(Stdio::piped());

        let began = Instant::now();
        let mut vmm = VmmProcess(qemu.spawn().map_err(Failure::context("cannot run QEMU"))?);
        load_and_resume(context, &mut vmm, &self.device_state)?;
        self.vm.wait_for_first_command(context, &mut vmm)?;
        Ok(began.elapsed())
    }

    pub(super) fn close(self) -> Outcome<()> {
        self.bridge.close()
    }
}

/// Returns the directory of the snapshot's member. QEMU's command line in the log names the memory file in it.
fn find_snapshot_dir(vmm_log: &Path) -> Outcome<PathBuf> {
    let log = fs::read_text(vmm_log)?;
    let Some((_, rest)) = log.split_once("mem-path=") else {
        return Err(Failure::new("the VM was not restored"));
    };
    let memory_file = Path::new(rest.split(',').next().unwrap_or(rest));
    Ok(memory_file.parent().unwrap_or(Path::new("/")).to_owned())
}

/// Whether the argument is one of fleetbox's own options for a restore, or belongs to QEMU's seccomp sandbox. The
/// sandbox forbids starting programs, and [`load_and_resume`] has QEMU run `cat`.
fn is_restore_or_sandbox_argument(argument: &str) -> bool {
    matches!(argument, "-S" | "-incoming" | "defer" | "-sandbox")
        || argument.starts_with("on,obsolete=")
}

/// Returns the type and the data of the snapshot's SSH host key, without its comment.
fn read_host_key(snapshot_dir: &Path) -> Outcome<String> {
    let record = fs::read_text(&snapshot_dir.with_file_name("snapshot.json"))?;
    let record: Value = serde_json::from_str(&record)
        .map_err(Failure::context("cannot understand a snapshot's record"))?;
    let key = record["members"][0]["record"]["host_key"].as_str().unwrap_or_default();
    Ok(key.split(' ').take(2).collect::<Vec<_>>().join(" "))
}

/// Loads the saved device state into a QEMU that waits for a migration, and lets the guest run.
fn load_and_resume(
    context: &BenchContext,
    vmm: &mut VmmProcess,
    device_state: &Path,
) -> Outcome<()> {
    let stdin = vmm.0.stdin.take().ok_or_else(qmp_failure)?;
    let stdout = vmm.0.stdout.take().ok_or_else(qmp_failure)?;
    let mut qmp = Qmp { requests: stdin, replies: BufReader::new(stdout).lines() };
    qmp.execute("qmp_capabilities", &json!({}))?;

    // QEMU maps the memory from its file, so the stream was saved without it.
    let skip_memory = json!({ "capability": "x-ignore-shared", "state": true });
    qmp.execute("migrate-set-capabilities", &json!({ "capabilities": [skip_memory] }))?;
    let uri = format!("exec:cat {}", device_state.display());
    qmp.execute("migrate-incoming", &json!({ "uri": uri }))?;
    while qmp.execute("query-status", &json!({}))?["status"] == "inmigrate" {
        context.sleep(STATUS_POLL_INTERVAL)?;
    }

    // The VM was saved while it was paused, so it stays paused after the migration.
    qmp.execute("cont", &json!({}))?;
    // The pipe must stay open while QEMU runs.
    vmm.0.stdin = Some(qmp.requests);
    Ok(())
}

/// QEMU's control protocol, on its standard input and output.
struct Qmp {
    requests: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Qmp {
    /// Sends a command and returns its result. Events are skipped.
    fn execute(&mut self, command: &str, arguments: &Value) -> Outcome<Value> {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.requests, "{request}").map_err(|_| qmp_failure())?;
        loop {
            let Some(Ok(line)) = self.replies.next() else { return Err(qmp_failure()) };
            let mut message: Value = serde_json::from_str(&line).map_err(|_| qmp_failure())?;
            if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
            if let Some(error) = message.get("error") {
                return Err(Failure::new(format!("QEMU refuses {command}: {error}")));
            }
        }
    }
}

fn qmp_failure() -> Failure {
    Failure::new("QEMU does not answer over QMP")
}
